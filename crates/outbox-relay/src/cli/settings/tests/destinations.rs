//! Routes that fan out to several `[[route.destination]]` tables.

use super::*;

const ROUTE: &str = "[database]\nurl = 'postgres://x'\n[[route]]\n";
const OLD: &str =
    "[[route.destination]]\nname = 'old'\n[route.destination.rabbitmq]\nurl = 'amqp://u:geheim@x'\nexchange = 'x'\n";
const NEW: &str = "[[route.destination]]\nname = 'new'\n[route.destination.stdout]\n";

fn check(text: &str, expected: &[&str]) {
    assert_eq!(problems(&format!("{ROUTE}{text}"), &[], &[]), expected);
}

fn shown<'a>(settings: &'a Settings, key: &str) -> Option<&'a str> {
    settings.effective_values.iter().find(|shown| shown.key == key).map(|shown| shown.value.as_str())
}

#[test]
fn destinations_inherit_the_format_of_their_route() {
    let text = format!("{ROUTE}format = 'debezium'\n{OLD}{}", NEW.replace("name", "format = 'plain'\nname"));
    let settings = load_text(&text, &[], &[]).unwrap();
    let found: Vec<_> =
        settings.destinations().map(|it| (it.name.as_deref(), it.format.as_str(), it.broker.name())).collect();
    assert_eq!(found, [(Some("old"), "debezium", "rabbitmq"), (Some("new"), "plain", "stdout")]);
    assert_eq!(shown(&settings, "route[0].destination[0].rabbitmq.topic"), Some(outbox_core::wire::DEBEZIUM_TOPIC));
    assert_eq!(shown(&settings, "route[0].destination[1].name"), Some("new"));
    assert_eq!(shown(&settings, "route[0].destination[1].stdout"), Some("{}"));
    assert_eq!(shown(&settings, "route[0].rabbitmq.topic"), None);
    assert!(!format!("{:?}{:?}", settings.effective_values, settings.outboxes[0].routes).contains("geheim"));
}

#[test]
fn variables_flags_and_secret_files_select_a_destination_by_its_index() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(secret.path(), "amqp://rotated\n").unwrap();
    let env = [
        ("OUTBOX__ROUTE__0__DESTINATION__0__RABBITMQ__URL_FILE", secret.path().to_str().unwrap()),
        ("OUTBOX__ROUTE__0__DESTINATION__1__NAME", "new"),
        ("OUTBOX__ROUTE__0__DESTINATION__1__STDOUT", "{}"),
    ];
    let flags = ["route[0].destination[0].rabbitmq.exchange=y", "route.destination.1.name=newer"];
    let settings = load_text(&format!("{ROUTE}{OLD}"), &env, &flags).unwrap();
    let [old, new] = &settings.outboxes[0].routes[0].destinations[..] else {
        panic!("{:?}", settings.outboxes[0].routes)
    };
    assert_eq!(old.broker.read_text("url").as_deref(), Some("amqp://rotated"));
    assert_eq!((old.broker.read_text("exchange").as_deref(), new.name.as_deref()), (Some("y"), Some("newer")));

    let found = problems(&format!("{ROUTE}{OLD}"), &[], &["route.destination[0].rabbitmq.url=amqp://geheim"]);
    assert!(found.len() == 1 && found[0].contains("may contain a secret"), "{found:?}");
    let variable = "OUTBOX__ROUTE__0__DESTINATION__0__RABBITMQ__EXCHANG";
    let found = problems(&format!("{ROUTE}{OLD}"), &[(variable, "y")], &[]);
    assert_eq!(found, [format!("{variable}: unknown variable; did you mean `{variable}E`?")]);
    let found = problems(&format!("{ROUTE}{OLD}"), &[], &["route.destination[2].name=x"]);
    assert!(
        found[0].starts_with("route[0].destination[2] (--set): is set, but there is no destination[1]"),
        "{found:?}"
    );
}

#[test]
fn invalid_destination_is_reported_with_its_index() {
    check(
        &format!("[route.stdout]\n{OLD}"),
        &[
            "route[0].stdout (outbox.toml:4): can't be combined with `[[route.destination]]`; move it into a destination of its own, as `[route.destination.stdout]`",
        ],
    );
    check(
        &format!("{OLD}{}", NEW.replace("'new'", "'old'")),
        &["route[0].destination[1].name (outbox.toml:10): `old` is the name of an earlier destination"],
    );
    check(
        "[[route.destination]]\n",
        &[
            "route[0].destination[0].name: is missing; for example primary",
            "route[0].destination[0]: names no broker; add one of the tables `[route.destination.stdout]` and `[route.destination.rabbitmq]`",
        ],
    );
    check(
        &format!("{OLD}[route.destination.stdout]\n"),
        &["route[0].destination[0]: names several brokers: `rabbitmq` and `stdout`; keep exactly one of these tables"],
    );
    check(
        &format!("{OLD}topc = 'x'\n"),
        &[
            "route[0].destination[0].rabbitmq.topc (outbox.toml:9): unknown key; did you mean `route[0].destination[0].rabbitmq.topic`?",
        ],
    );
    check(
        &NEW.replace("name", "window = 5\nname"),
        &[
            "route[0].destination[0].window (outbox.toml:5): can't be set per destination; set it in `[[route]]`, above the first `[[route.destination]]`",
        ],
    );
    check(
        &format!("format = 'cloudevents'\n{NEW}"),
        &["route[0].destination[0].format: stdout supports only `plain`; set it to `plain`"],
    );
    check(
        &format!("{NEW}{}", NEW.replace("'new'", "'newer'")),
        &[
            "route[0].destination[1].stdout: route[0].destination[0] also writes to stdout, and their lines would interleave; keep one of them",
        ],
    );
    check(&OLD.repeat(17), &["route[0].destination: too many destinations: 17, at most 16"]);
    let found = problems(&format!("{ROUTE}[route.destination.stdout]\n"), &[], &[]);
    assert_eq!(found[0], "route[0].destination (outbox.toml:4): is a list of tables; write `[[route.destination]]`");
}

#[test]
fn cloudevents_source_of_the_route_needs_one_cloudevents_destination() {
    check(&format!("cloudevents_source = '/a'\n{}{NEW}", OLD.replace("name", "format = 'cloudevents'\nname")), &[]);
    let found = problems(&format!("{ROUTE}cloudevents_source = '/a'\n{OLD}{NEW}"), &[], &[]);
    assert!(found.len() == 1 && found[0].contains("requires a CloudEvents format"), "{found:?}");
}

#[test]
fn identity_of_a_route_does_not_depend_on_the_order_of_its_destinations() {
    let route = |text: &str| load_text(text, &[], &[]).unwrap().outboxes[0].routes.remove(0);
    let (one, other) = (route(&format!("{ROUTE}{OLD}{NEW}")), route(&format!("{ROUTE}{NEW}{OLD}")));
    assert_eq!(one.destination_identity(), other.destination_identity());
    assert_eq!(route(VALID).destination_identity(), "stdout     ");
}

#[test]
fn queue_is_refused_where_it_cannot_work() {
    let queued = NEW.replace("name", "queue = true\nname");
    let settings = load_text(&format!("{ROUTE}{OLD}{queued}"), &[], &[]).unwrap();
    assert_eq!(
        Vec::from_iter(settings.outboxes[0].queues.iter().map(|queue| queue.schema().as_str())),
        ["outbox_queue_new"]
    );
    assert_eq!(shown(&settings, "route[0].destination[1].queue"), Some("true"));
    for (text, expected) in [
        (format!("{queued}[outboxes]\nschemas = ['t_*']\n"), "cannot be combined with `[outboxes]`, because"),
        (queued.replace("'new'", "'a b'"), "only ASCII letters"),
        (queued.replace("'new'", "'default'"), "must differ from the schema, routes and other destinations"),
        (queued.replace("'new'", &format!("'{}'", "x".repeat(60))), "at most 63 bytes"),
        ("queue = true\n[route.stdout]\n".to_owned(), "applies only to a destination"),
        (format!("{NEW}queue = true\n"), "it belongs in `[[route.destination]]`"),
    ] {
        let found = problems(&format!("{ROUTE}{text}"), &[], &[]);
        assert!(matches!(&found[..], [only] if only.contains(expected)), "{text}: {found:?}");
    }
}

#[test]
fn route_has_larger_defaults_if_all_destinations_are_kafka() {
    let kafka = |name: &str, is_queued: bool| {
        let broker = format!("[route.destination.kafka]\nbrokers = '{name}:9092'\n");
        format!("[[route.destination]]\nname = '{name}'\nqueue = {is_queued}\n{broker}")
    };
    let direct = kafka("direct", false);
    let queued = kafka("queued", true);
    for (text, window, line) in [
        (format!("{ROUTE}{direct}"), 6_000, Some("6000")),
        (format!("{ROUTE}{queued}"), 6_000, Some("6000")),
        (format!("{ROUTE}{direct}{queued}"), 6_000, Some("6000")),
        (format!("{ROUTE}window = 10\n{direct}"), 10, Some("10")),
        (format!("{ROUTE}{direct}{NEW}"), 2_000, None),
        (format!("{ROUTE}{NEW}{queued}"), 2_000, None),
    ] {
        let settings = load_text_for(&text, &[], &[], &["stdout", "kafka"]).unwrap();
        assert_eq!(settings.outboxes[0].routes[0].config.window, window, "{text}");
        assert_eq!(shown(&settings, "route[0].window"), line, "{text}");
    }
}
