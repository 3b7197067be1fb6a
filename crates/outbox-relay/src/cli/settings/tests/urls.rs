//! Tests of routes with a URL or a message template, and of sources with a table.

use super::*;

const DATABASE: &str = "[database]\nurl = 'postgres://localhost/app'\n";

fn load(text: &str, env: &[(&str, &str)]) -> Result<Settings, Vec<String>> {
    load_text_for(
        &format!("{DATABASE}{text}"),
        env,
        &[],
        &["stdout", "kafka", "nats", "rabbitmq", "sns", "sqs", "webhook"],
    )
}

fn table(settings: &Settings) -> &Table {
    &settings.destinations().next().unwrap().broker
}

#[tokio::test]
async fn url_gives_the_settings_of_its_table_and_replaces_that_of_another_broker() {
    let shown = |text: &str, env: &[(&str, &str)]| -> Vec<_> {
        load(text, env).unwrap().effective_values.into_iter().map(|line| (line.key, line.value)).collect()
    };
    let url = "kafka://localhost:1?format=debezium&tls=true";
    let expected = shown("[[route]]\nformat = 'debezium'\nkafka = { brokers = 'localhost:1', tls = true }", &[]);
    assert_eq!(shown(&format!("[[route]]\nurl = '{url}'"), &[]), expected);
    for file in ["rabbitmq = { url = 'amqp://localhost', exchange = 'a' }", "kafka.tls = false", "url = 'stdout:'"] {
        assert_eq!(shown(&format!("[[route]]\n{file}"), &[("OUTBOX__ROUTE__0__URL", url)]), expected);
    }
    let file = format!("[[route]]\nurl = '{}'", url.replace("true", "false"));
    assert_eq!(shown(&file, &[("OUTBOX__ROUTE__0__KAFKA__TLS", "true")]), expected);
}

#[tokio::test]
async fn mistake_is_reported_once_with_its_key() {
    for (keys, expected) in [
        ("url = 'kafka://localhost:1?topc=a'", "no option `topc`; did you mean `topic`?"),
        ("url = 'amqp://u:geheim?@localhost'", "route[0].url (outbox.toml:4): options must be"),
        ("url = 'amqp://localhost'", "route[0].rabbitmq.exchange: is missing"),
        ("url = 'memory:'", "only within a Rust program"),
        ("url = 'kafka://localhost:1?topic=a'\nkafka.topic = 'b'", "contradicts `route[0].kafka.topic`"),
        ("url = 'stdout:'\nkafka.topic = 'b'", "names several brokers"),
        ("url = 'stdout:'\nbody.a = '{id}'", "route[0].body.a (outbox.toml:5): unknown placeholder `{id}`"),
        ("url = 'stdout:'\nheaders.Event-ID = 'a'", "the format `plain` reserves this header"),
        ("url = 'kafka://localhost:1?format=cloudevents'\nheaders.ce-tenant = 'a'", "reserves this header"),
        ("url = 'kafka://localhost:1?format=cloudevents-structured'\ncontent_type = 'text/json'", "`data_base64`"),
        ("url = 'http://localhost#signing=none'\nheaders.'a:b' = 'c'", "not a valid name in HTTP"),
        ("url = 'http://localhost#signing=none'\nheaders.authorization = 'geheim'", "controls the request"),
    ] {
        let found = load(&format!("[[route]]\n{keys}"), &[]).unwrap_err();
        assert!(found.len() == 1 && found[0].contains(expected) && !found[0].contains("geheim"), "{keys}: {found:?}");
    }
}

#[tokio::test]
async fn url_file_reloads_only_credentials() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let write =
        |options: &str| std::fs::write(&file, format!("kafka://localhost:1?tls=true&sasl=plain&{options}")).unwrap();
    write("username=a&password=first");
    let settings = load(&format!("[[route]]\nurl_file = '{}'", file.path().display()), &[]).unwrap();
    for options in ["username=b&password=second", "username=c&password=third&topic=other", "@"] {
        write(options);
        assert_eq!(["username", "password"].map(|key| table(&settings).read_text(key).unwrap()), ["b", "second"]);
    }
}

#[tokio::test]
async fn route_and_source_share_a_password_file_as_urls_or_tables() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().display();
    let as_url = |own: &str| {
        format!("url = 'kafka://localhost:1?topic=a&tls=true&sasl=plain&username=u&password_file={path}{own}'")
    };
    let as_table = |own: &str| {
        let login = format!("tls = true, sasl = 'plain', username = 'u', password_file = '{path}'");
        format!("kafka = {{ brokers = 'localhost:1', topic = 'a', {login}{own} }}")
    };
    for (route, source) in [(as_url(""), as_table(", group = 'g'")), (as_table(""), as_url("&group=g"))] {
        std::fs::write(&file, "geheim").unwrap();
        let consumer = format!("[[consumer]]\nname = 'a'\nsource = [{{ {source} }}]\nroute = [{{ url = 'stdout:' }}]");
        let settings = load(&format!("[[route]]\n{route}\n{consumer}"), &[]).unwrap();
        assert!(!format!("{settings:?}").contains("geheim"));
        std::fs::write(&file, "rotated").unwrap();
        let source = &settings.outboxes[1].consumer().unwrap().sources[0];
        assert_eq!(source.description, "Kafka group `g` of topic `a` at localhost:1");
        assert_eq!(source.broker.read_options().unwrap().values["password"], "rotated");
        assert_eq!(table(&settings).read_text("password").unwrap(), "rotated");
    }
}

#[tokio::test]
async fn body_is_masked_and_warns_if_it_lacks_the_payload() {
    let settings = load("[[route]]\nurl = 'stdout:'\nbody = { key = 'geheim', data = '{{payload}}' }", &[]).unwrap();
    assert!(settings.effective_values.iter().all(|line| !line.value.contains("geheim")));
    assert!(crate::cli::settings::warnings::all(&settings).concat().contains("no payload is sent"));
}

const WEBHOOK: &str = "http://localhost#signing=none";
const NATS: &str = "nats://localhost";
const SQS: &str = "sqs+http://127.0.0.1:1/1/a?region=eu-west-1&access_key_id=a&secret_access_key=b";
const SNS: &str =
    "sns+arn:aws:sns:eu-west-1:123456789012:a?endpoint_url=http://127.0.0.1:1&access_key_id=a&secret_access_key=b";

fn warnings_of(url: &str, keys: &str) -> Vec<String> {
    let settings = load(&format!("[[route]]\nurl = '{url}'\n{keys}"), &[]).unwrap();
    crate::cli::settings::warnings::all(&settings)
}

#[tokio::test]
async fn text_that_is_not_sent_as_meant_gets_a_warning_without_its_value() {
    for (url, keys, expected) in [
        (WEBHOOK, "webhook.headers.x-type = 'geheim {event_type}'", "use placeholders in `route[0].headers`"),
        (WEBHOOK, "webhook.authorization = 'geheim {header:token}'", "webhook.authorization is not a template"),
        (WEBHOOK, "headers.x-key = 'Token geheim%'", "the webhook's own `headers` are sent unchanged"),
        (WEBHOOK, "headers.x-key = 'geheim%{header:key}'", "`headers.x-key` is sent percent-encoded"),
        (NATS, "headers.share = 'geheim%'", "`headers.share` is sent percent-encoded"),
        (NATS, "headers.'app:version' = 'geheim'", "`headers.app:version` is sent percent-encoded"),
        (SNS, r"headers.type = 'geheim\Order'", "`headers.type` is sent percent-encoded"),
        (SQS, "headers.share = 'geheim%'", "`headers.share` is sent percent-encoded"),
        (SQS, "headers.'app:version' = 'geheim'", "`headers.app:version` can end up only in the JSON attribute"),
        (SNS, "headers = { a = '1', b = '2', c = '3', d = '4', e = 'geheim' }", "`headers.e` can end up only in"),
        ("stdout:", "headers.type = 'geheim{{event_type}}'", "`headers.type` has double braces"),
        ("stdout:", "body = ['{payload}', { a = '{{ aggregate_id }}' }]", "write `{aggregate_id}` for the value"),
    ] {
        let found = warnings_of(url, keys);
        assert!(found.len() == 1 && found[0].contains(expected) && !found[0].contains("geheim"), "{keys}: {found:?}");
    }
}

#[tokio::test]
async fn text_that_is_sent_as_meant_gets_no_warning() {
    for (url, keys) in [
        (WEBHOOK, "headers = { x-key = 'Token ab', authorization = '' }"),
        (WEBHOOK, r#"webhook.headers = { x-key = 'Token ab', x-json = '{"a": 1}' }"#),
        (WEBHOOK, "headers = { x-type = '{event_type}', baggage = 'a=1, b={aggregate_id}' }"),
        (NATS, "headers.key = 'Token ab'"),
        (SQS, r"headers = { type = 'App\Order', b = '2', c = '3', d = '{event_id}' }"),
        ("kafka://localhost:1", r"headers.'app:type' = 'App\Order 100%'"),
        ("stdout:", "headers = { a = '{{{event_id}}}', b = '{{literal}}' }"),
    ] {
        assert_eq!(warnings_of(url, keys), [""; 0], "{keys}");
    }
}
