//! `[[consumer]]`.

use super::*;

const DATABASE: &str = "[database]\nurl = 'postgres://localhost/app'\n";
const WEBHOOK: &str = "url = 'http://localhost/'\nsigning = 'none'\n";

fn consumer(name: &str, keys: &str) -> String {
    format!(
        "[[consumer]]\nname = '{name}'\n{keys}\n[[consumer.source]]\nurl = 'nats://u:geheim@localhost?stream=A&consumer={name}'\n\
         [[consumer.route]]\n[consumer.route.webhook]\n{WEBHOOK}"
    )
}

fn load(text: &str, env: &[(&str, &str)], flags: &[&str]) -> Result<Settings, Vec<String>> {
    load_text_for(&format!("{DATABASE}{text}"), env, flags, &["stdout", "webhook"])
}

#[test]
fn each_consumer_has_its_own_schema_sources_and_routes() {
    let text = format!(
        "[[route]]\n[route.webhook]\n{WEBHOOK}{}{}",
        consumer("a", ""),
        consumer("b", "schema = 'consumer_old'")
    );
    let env = [("OUTBOX__CONSUMER__1__SOURCE__1__URL", "nats://localhost?stream=B&consumer=b")];
    let settings = load(&text, &env, &["relay.max_attempts=3", "consumer.0.route.0.max_attempts=4"]).unwrap();
    let describe = |outbox: &Outbox| {
        let route = &outbox.routes[0];
        let is_handler = route.destinations[0].broker.read_text("responses").as_deref() == Some("handler");
        let sources = outbox.consumer().map_or(0, |consumer| consumer.sources.len());
        format!("{} {sources} {} {is_handler}", outbox.pg().unwrap().schema, route.config.max_attempts)
    };
    let outboxes: Vec<String> = settings.outboxes.iter().map(describe).collect();
    assert_eq!(outboxes, ["outbox 0 3 false", "consumer_a 1 4 true", "consumer_old 2 3 true"]);
    assert!(settings.effective_values.iter().any(|line| line.key == "consumer[1].source[1].url"));
    assert!(!format!("{settings:?}").contains("geheim"));

    let alone = load(&consumer("a", ""), &[], &[]).unwrap();
    assert_eq!(alone.outboxes.iter().map(|outbox| &outbox.name).collect::<Vec<_>>(), ["consumer_a"]);
}

#[test]
fn consumer_gets_a_last_route_only_if_an_event_can_match_none() {
    let routes = |flags: &[&str]| {
        let settings = load(&consumer("a", ""), &[], flags).unwrap();
        settings.destinations().map(|destination| destination.broker.name()).collect::<Vec<_>>()
    };

    assert_eq!(routes(&[]), ["webhook"]);
    assert_eq!(routes(&["consumer.0.route.0.match.event_type=a"]), ["webhook", "unmatched"]);
}

#[test]
fn mistake_is_refused_with_its_key_and_reason() {
    let one = consumer("a", "");
    for (text, flag, key, reason) in [
        (one.repeat(2), "", "consumer[1]", "the name of an earlier consumer"),
        (one.repeat(2), "consumer.1.name=b", "consumer[1].source[0].url", "only some events"),
        (one.clone() + &consumer("b", "schema = 'consumer_a'"), "", "consumer[1]", "each other's events"),
        (one.clone() + &consumer("consumer_a", ""), "", "consumer[0]", "could not tell them apart"),
        (consumer("a", "schema = 'outbox'"), "", "consumer[0].schema", "must start with `consumer_`"),
        (consumer("a", "url = 'x'"), "", "consumer[0].url", "`[[consumer.source]]`"),
        (one.replace("[[consumer.source]]", "[consumer.source]"), "", "consumer[0].source", "is a list"),
        ("[[consumer]]\nname = 'a'".to_owned(), "", "consumer[0].source[0].url", "is missing"),
        ("[[consumer]]\nname = 'a'".to_owned(), "", "consumer[0].route", "is missing"),
        (one.clone(), "consumer.name=b", "consumer.name", "needs an index"),
        (one.clone(), "consumer.2.name=b", "consumer[2]", "there is no consumer[1]"),
        (one.clone(), "consumer.0.source.0.max_backlog=1", "consumer[0].source[0].max_backlog", "per source"),
        (one.clone(), "consumer.0.route.0.windw=1", "consumer[0].route[0].windw", "`consumer[0].route[0].window`"),
        (
            one.clone(),
            "consumer.0.route.0.match.event_type=a consumer.0.route.0.name=unmatched",
            "consumer[0].route",
            "cannot add",
        ),
        (format!("schema = 'consumer_old'\n{one}"), "", "database.schema", "set `schema` in the `[[consumer]]`"),
        (one.clone(), "outboxes.schemas=tenant_*", "outboxes.schemas", "cannot be combined"),
        (one.clone() + &consumer("c", ""), "source.name=b", "source.name", "cannot be combined"),
        (one.clone(), "capture.slot=app", "capture.slot", "needs a `[[route]]`"),
    ] {
        let problems = load(&text, &[], &Vec::from_iter(flag.split_whitespace())).unwrap_err();
        let is_expected = |problem: &String| problem.split([' ', ':']).next() == Some(key) && problem.contains(reason);
        assert!(problems.iter().any(is_expected), "{key}: {problems:#?}");
    }
}

#[test]
fn names_of_a_source_file_address_the_only_consumer() {
    let source = ("OUTBOX__SOURCE__URL", "nats://localhost?stream=OTHER&consumer=a");
    let handler = ("OUTBOX__ROUTE__0__WEBHOOK__URL", "http://localhost/other");
    let only = |env: &[(&str, &str)], flags: &[&str]| {
        let [outbox] = load(&consumer("a", ""), env, flags).unwrap().outboxes.try_into().unwrap();
        outbox
    };
    let has_source = |outbox: &Outbox| outbox.consumer().unwrap().sources[0].description.contains("OTHER");
    let has_handler = |outbox: &Outbox| outbox.routes[0].destinations[0].broker.read_text("url").unwrap() == handler.1;
    assert!(has_source(&only(&[source], &[])));
    assert!(has_handler(&only(&[handler], &[])));
    assert_eq!(only(&[], &["route.max_attempts=4"]).routes[0].config.max_attempts, 4);
    assert_eq!(only(&[], &["source.max_backlog=7"]).consumer().unwrap().max_backlog, 7);
    assert_eq!(only(&[], &["source.name=b"]).name, "consumer_a");
    assert_eq!(only(&[], &["database.schema=consumer_c", "source.name=b"]).name, "consumer_c");

    // A complete route is a publishing route, unless `source` shows which names are meant.
    let signing = ("OUTBOX__ROUTE__0__WEBHOOK__SIGNING", "none");
    assert!(has_handler(&only(&[source, handler, signing], &[])));
    let added = load(&consumer("a", ""), &[handler, signing], &[]).unwrap();
    assert_eq!(added.outboxes.iter().map(has_handler).collect::<Vec<_>>(), [true, false]);

    let publishing = format!("[[route]]\n[route.webhook]\n{WEBHOOK}{}", consumer("a", ""));
    let both = load(&publishing, &[source, handler], &[]).unwrap();
    assert_eq!(both.outboxes.iter().map(has_handler).collect::<Vec<_>>(), [true, false]);
    assert!(has_source(&both.outboxes[1]));
}
