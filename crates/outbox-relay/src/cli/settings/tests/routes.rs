//! Configurations with several routes: filters, conflicts and addressing by index.

use super::*;

const DATABASE: &str = "[database]\nurl = 'postgres://x'\n";
const CARTS: &str = "[[route]]\nname = 'carts'\nmatch = { aggregate_type = ['cart'] }\n[route.stdout]\n";
const REST: &str = "[[route]]\nname = 'rest'\n[route.rabbitmq]\nurl = 'amqp://x'\nexchange = 'x'\n";

fn check(text: &str, expected: &[&str]) {
    assert_eq!(problems(&format!("{DATABASE}{text}"), &[], &[]), expected);
}

fn names(settings: &Settings) -> Vec<(&str, String, &str)> {
    let route = |route: &'_ RouteSettings| {
        let RouteSettings { config, destinations, .. } = route;
        (config.name.clone(), config.filter.to_string(), destinations[0].broker.name())
    };
    let routes = settings.outboxes[0].routes.iter();
    routes.map(|it| (it.config.name.as_str(), route(it).1, route(it).2)).collect()
}

#[test]
fn routes_keep_their_order_and_filters() {
    let text = "[relay]\nwindow = 7\n[[route]]\nname = 'a'\nwindow = 9\n[route.match]\nevent_type = ['order.*', 'paid']\n\
                aggregate_type = [\"order\"]\n[route.stdout]\n";
    let settings = load_text(&format!("{DATABASE}{text}{REST}"), &[], &[]).unwrap();
    let match_a = r#"aggregate_type = ["order"], event_type = ["order.*", "paid"]"#.to_owned();
    assert_eq!(names(&settings), [("a", match_a, "stdout"), ("rest", "everything".to_owned(), "rabbitmq")]);
    let windows: Vec<usize> = settings.outboxes[0].routes.iter().map(|route| route.config.window).collect();
    assert_eq!(windows, [9, 7]);
    let shown = |key: &str| {
        let line = settings.effective_values.iter().find(|shown| shown.key == key);
        line.map(|shown| shown.value.clone()).unwrap_or_default()
    };
    assert_eq!(shown("route[0].match.event_type"), r#"["order.*", "paid"]"#);
    assert_eq!(
        (shown("route[0].window"), shown("route[1].window"), shown("relay.window")),
        ("9".into(), "".into(), "7".into())
    );
    assert_eq!((shown("route[0].stdout"), shown("route[1].rabbitmq.exchange")), ("{}".into(), "x".into()));
    assert!(settings.effective_values.iter().all(|shown| !shown.key.starts_with("route[0].rabbitmq")));
}

#[test]
fn environment_variables_and_flags_select_a_route_by_its_index() {
    let env = [
        ("OUTBOX__ROUTE__0__MATCH__AGGREGATE_TYPE", "cart, bag"),
        ("OUTBOX__ROUTE__1__NAME", "late"),
        ("OUTBOX__ROUTE__1__MATCH__EVENT_TYPE", r#"["a,b", "*.late"]"#),
        ("OUTBOX__ROUTE__1__RABBITMQ__URL", "amqp://y"),
        ("OUTBOX__ROUTE__1__RABBITMQ__EXCHANGE", "y"),
    ];
    let flags = ["route[1].window=3", "route.1.name=later"];
    let settings = load_text(&format!("{DATABASE}{CARTS}"), &env, &flags).unwrap();
    let (carts, late) = (r#"aggregate_type = ["cart", "bag"]"#, r#"event_type = ["a,b", "*.late"]"#);
    assert_eq!(names(&settings), [("carts", carts.into(), "stdout"), ("later", late.into(), "rabbitmq")]);
    assert_eq!(settings.outboxes[0].routes[1].config.window, 3);

    let found = problems(&format!("{DATABASE}{CARTS}{REST}"), &[], &["route.window=3"]);
    assert_eq!(found, ["route.window (--set): needs a route index; write `route[0].window`, counted from 0"]);
    let found = problems(&format!("{DATABASE}{CARTS}"), &[("OUTBOX__ROUTE__2__NAME", "x")], &[]);
    let gap = "route[2] (OUTBOX__ROUTE__2__NAME): is set, but there is no route[1]; routes are numbered from 0, without \
               gaps, starting with those in the file";
    assert_eq!(
        found,
        [gap, "route[2]: names no broker; add one of the tables `[route.stdout]` and `[route.rabbitmq]`"]
    );
    let found = problems(&format!("{DATABASE}{CARTS}"), &[("OUTBOX__ROUTE__1__MATCH__EVENT_TYP", "x")], &[]);
    assert!(
        found[0].starts_with(
            "OUTBOX__ROUTE__1__MATCH__EVENT_TYP: unknown variable; did you mean `OUTBOX__ROUTE__1__MATCH__EVENT_TYPE`?"
        ),
        "{found:?}"
    );
}

#[test]
fn scalar_in_place_of_a_table_is_rejected_with_a_hint() {
    let problem = "is a table, not a value; set its keys as";
    let found = problems(&format!("{DATABASE}{CARTS}"), &[("OUTBOX__ROUTE__0__STDOUT", "text")], &[]);
    let variable = "OUTBOX__ROUTE__0__STDOUT";
    assert_eq!(
        found,
        [format!("route[0].stdout ({variable}): {problem} `{variable}__KEY`, or `{variable}={{}}` for none")]
    );
    let found = problems(&format!("{DATABASE}{CARTS}"), &[], &["route.stdout=text"]);
    assert_eq!(
        found,
        [format!("route[0].stdout (--set): {problem} `route[0].stdout.KEY`, or `route[0].stdout={{}}` for none")]
    );
}

#[test]
fn error_in_a_route_setting_includes_the_index_of_the_route() {
    check(
        &format!("{CARTS}{}", REST.replace("exchange = 'x'", "exchnge = 'x'\nchannels = 'four'")),
        &[
            "route[1].rabbitmq.channels (outbox.toml:12): must be a number, not a string; write it without quotes",
            "route[1].rabbitmq.exchnge (outbox.toml:11): unknown key; did you mean `route[1].rabbitmq.exchange`?",
            "route[1].rabbitmq.exchange: is missing; for example orders",
        ],
    );
    // A problem in `[relay]` is reported once, not per route.
    check(
        &format!("[relay]\nbatch_size = 0\n{CARTS}{}", REST.replace("name", "window = 0\nname")),
        &[
            "relay.batch_size (outbox.toml:4): must be at least 1, got 0",
            "route[1].window (outbox.toml:10): must be at least 1, got 0",
        ],
    );
    let rest = REST.replace("name", "publish_timeout = '27s'\nname");
    let found = problems(&format!("{DATABASE}{CARTS}{rest}"), &[], &[]);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(
        found[0].starts_with("route[1].rabbitmq.confirm_timeout: confirm_timeout + 3 × connect_timeout"),
        "{found:?}"
    );
}

#[test]
fn match_values_must_be_lists_of_patterns() {
    let of = |value: &str| CARTS.replace("{ aggregate_type = ['cart'] }", value);
    check(
        &of("'order'"),
        &["route[0].match (outbox.toml:5): is a table, not a value; write `match = { event_type = [\"order.*\"] }`"],
    );
    for value in ["'cart'", "5", "['cart', 5]", "[['cart']]", "true"] {
        let expected = "route[0].match.aggregate_type (outbox.toml:5): must be a list of strings; for example [\"order.*\", \"paid\"]";
        check(&of(&format!("{{ aggregate_type = {value} }}")), &[expected]);
    }
    let empty = "route[0].match.aggregate_type (outbox.toml:5): is an empty list, which matches nothing; leave the key out to match all";
    check(&of("{ aggregate_type = [] }"), &[empty]);
    check(
        &of("{ aggregate_type = ['x', ''] }"),
        &["route[0].match.aggregate_type (outbox.toml:5): `` is empty; use `*` to match all names"],
    );
    check(
        &of("{ aggregat_type = ['x'] }"),
        &["route[0].match.aggregat_type (outbox.toml:5): unknown key; did you mean `route[0].match.aggregate_type`?"],
    );
    let patterns = vec!["'x'"; 101].join(",");
    check(
        &of(&format!("{{ event_type = [{patterns}] }}")),
        &["route[0].match.event_type (outbox.toml:5): too many patterns in one list: 101, at most 100; use `*`"],
    );
    assert!(problems(&format!("{DATABASE}{}{REST}", of("{}")), &[], &[])[0].contains("is unreachable"));
}

#[test]
fn conflicting_routes_are_reported() {
    check(&format!("{CARTS}{REST}"), &[]);
    check(
        &format!("{REST}{CARTS}"),
        &[
            "route[1].match.aggregate_type (outbox.toml:10): is unreachable: `rest` takes everything that it matches; narrow the earlier routes, or put it first",
        ],
    );
    check(
        &format!("{CARTS}{}", REST.replace("'rest'", "'carts'")),
        &["route[1].name (outbox.toml:8): `carts` is the name of an earlier route; use a different name from route[0]"],
    );
    // The duplicate name is reported even if another problem prevents validating the routes as a set.
    check(
        &format!("{CARTS}{}", REST.replace("'rest'", "'carts'").replace("exchange = 'x'", "")),
        &[
            "route[1].name (outbox.toml:8): `carts` is the name of an earlier route; use a different name from route[0]",
            "route[1].rabbitmq.exchange: is missing; for example orders",
        ],
    );
    check(
        &format!("{CARTS}[[route]]\nname = 'more'\n[route.stdout]\n"),
        &["route[1].stdout: route[0] also writes to stdout, and their lines would interleave; keep one of them"],
    );
    let many: String =
        (0..33).map(|n| REST.replace("'rest'", &format!("'r{n}'\nmatch = {{ event_type = ['e{n}'] }}"))).collect();
    check(&many, &["route: too many routes: 33, at most 32; combine several event types in one route"]);
}

#[test]
fn minimum_connection_count_depends_on_routes() {
    let all = format!("{DATABASE}max_connections = 5\n{CARTS}{REST}");
    let expected = "database.max_connections (outbox.toml:3): must be at least 6 for 2 routes (three for each), got 5";
    assert_eq!(problems(&all, &[], &[]), [expected]);
    let left_over = all.replace("name = 'rest'", "name = 'rest'\nmatch = { event_type = ['x'] }");
    let expected = "database.max_connections (outbox.toml:3): must be at least 7 for 2 routes (three for each, one for unrouted events), got 5";
    assert_eq!(problems(&left_over, &[], &[]), [expected]);
    assert_eq!(problems(&left_over, &[], &["database.max_connections=7"]), [""; 0]);
    assert_eq!(
        load_text(&format!("{DATABASE}{CARTS}{REST}"), &[], &[]).unwrap().database.pg.unwrap().max_connections,
        None
    );
}

#[test]
fn kafka_route_has_larger_defaults_unless_a_key_is_set() {
    let kafka = "[[route]]\nname = 'rest'\nbatch_size = 1000\n[route.kafka]\nbrokers = 'x:9092'\n";
    let text = format!("{DATABASE}[relay]\nqueue_events = 10000\n{CARTS}{kafka}");
    let settings = load_text_for(&text, &[], &[], &["stdout", "kafka"]).unwrap();
    let limits = |route: &RouteSettings| (route.config.window, route.config.batch_size, route.config.queue_events);
    assert_eq!(
        settings.outboxes[0].routes.iter().map(limits).collect::<Vec<_>>(),
        [(2_000, 1_000, 10_000), (6_000, 1_000, 10_000)]
    );
    let shown =
        |key: &str| settings.effective_values.iter().find(|shown| shown.key == key).map(|shown| shown.value.as_str());
    let keys = ["route[0].window", "route[1].window", "route[1].batch_size", "route[1].queue_events"];
    assert_eq!(keys.map(shown), [None, Some("6000"), Some("1000"), None]);
}

#[cfg(feature = "redis")]
#[test]
fn route_that_waits_for_syncs_has_a_larger_window_unless_one_is_set() {
    let text = format!("{DATABASE}[[route]]\n[route.redis]\nurl = 'redis://localhost'\n");
    let load = |flags: &[&str]| load_text_for(&text, &[], flags, &["redis"]).unwrap();

    let shown = |flags: &[&str]| {
        let settings = load(flags);
        settings.effective_values.iter().find(|shown| shown.key == "route[0].window").map(|shown| shown.value.clone())
    };
    assert_eq!(shown(&[]).as_deref(), Some("120000"));
    assert_eq!(shown(&["route.0.redis.wait_aof=false"]), None);

    let in_force = |flags: &[&str]| {
        let mut config = load(flags).outboxes[0].routes[0].config.clone();
        config.adapt_to(outbox_core::Capabilities::CAUTIOUS.with_calls(outbox_core::CallMode::LongBatches));
        config.window
    };
    assert_eq!([in_force(&[]), in_force(&["relay.window=2000"])], [120_000, 2_000]);
}

#[cfg(feature = "webhook")]
#[test]
fn timeouts_of_a_route_follow_its_webhook_unless_they_are_set() {
    let text = format!("{DATABASE}[[route]]\n[route.webhook]\nurl = 'http://localhost/'\nsigning = 'none'\n");
    let seconds = |timeout: &str, flags: &[&str]| {
        let text = format!("{text}request_timeout = '{timeout}'\n");
        let settings = load_text_for(&text, &[], flags, &["webhook"]).unwrap();
        let config = &settings.outboxes[0].routes[0].config;
        let shown = settings.effective_values.iter().find(|shown| shown.key == "relay.shutdown_grace").unwrap();
        assert_eq!(shown.value, outbox_core::units::format_duration(config.shutdown_grace));
        (config.publish_timeout.as_secs(), config.shutdown_grace.as_secs())
    };
    assert_eq!(seconds("1s", &[]), (30, 20));
    assert_eq!(seconds("60s", &[]), (75, 65));
    assert_eq!(seconds("60s", &["relay.publish_timeout=2m", "relay.shutdown_grace=3s"]), (120, 3));
}
