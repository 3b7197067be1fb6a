//! Table-driven tests of loading settings from the file, the environment and flags.

use super::*;

const ALL: &[&str] = &["stdout", "rabbitmq"];
const RUN: Needs = Needs { database: true, route: true };
const VALID: &str = "[database]\nurl = 'postgres://relay:geheim@localhost/app'\n[[route]]\n[route.stdout]\n";

fn load_with(inputs: &Inputs, needs: Needs, compiled_in: &[&'static str]) -> Result<Settings, Vec<InvalidInput>> {
    loading::load_with(inputs, needs, Registry::new(crate::cli::brokers::ALL, compiled_in))
}

fn load_text(text: &str, env: &[(&str, &str)], flags: &[&str]) -> Result<Settings, Vec<String>> {
    load_text_for(text, env, flags, ALL)
}

fn load_text_for(
    text: &str,
    env: &[(&str, &str)],
    flags: &[&str],
    compiled_in: &[&'static str],
) -> Result<Settings, Vec<String>> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("outbox.toml");
    std::fs::write(&file, text).unwrap();
    let inputs = Inputs {
        file: Some(file.clone()),
        env: env.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        overrides: flags.iter().map(|&flag| flag.to_owned()).collect(),
    };
    let name = file.display().to_string();
    let text = |problem: &InvalidInput| problem.to_string().replace(&name, "outbox.toml");
    load_with(&inputs, RUN, compiled_in).map_err(|problems| problems.iter().map(text).collect())
}

fn problems(text: &str, env: &[(&str, &str)], flags: &[&str]) -> Vec<String> {
    load_text(text, env, flags).err().unwrap_or_default()
}

#[test]
fn configuration_error_names_the_key_its_file_and_line_and_a_fix() {
    let check = |text: &str, expected: &[&str]| assert_eq!(problems(&format!("{VALID}{text}"), &[], &[]), expected);
    check("", &[]);
    check(
        "[relay]\nmax_atempts = 3",
        &["relay.max_atempts (outbox.toml:6): unknown key; did you mean `relay.max_attempts`?"],
    );
    check("[realy]\nwindow = 3", &["realy (outbox.toml:5): unknown table; did you mean `relay`?"]);
    check(
        "[relay]\npoll_interval = 50",
        &["relay.poll_interval (outbox.toml:6): `50` has no unit; use one of ms, s, m, h, d, for example `50ms`"],
    );
    check(
        "[relay]\nwindow_bytes = '64'",
        &[
            "relay.window_bytes (outbox.toml:6): `64` has no unit; use one of B, KB, MB, GB, KiB, MiB, GiB, for example `64MiB`",
        ],
    );
    check(
        "[relay]\nwindow = '5'",
        &["relay.window (outbox.toml:6): must be a number, not a string; write it without quotes"],
    );
    check("[relay]\nname = 5", &["relay.name (outbox.toml:6): must be a string, not a number; write it in quotes"]);
    check("[relay]\nwindow = -5", &["relay.window (outbox.toml:6): `-5` is not a non-negative integer"]);
    check(
        "[relay]\nwindow = 1.5",
        &["relay.window (outbox.toml:6): must be a whole number, not a value of type float"],
    );
    check("[relay]\nwindow = 0", &["relay.window (outbox.toml:6): must be at least 1, got 0"]);
    check("[relay]\nlease = '1s'", &["relay.lease (outbox.toml:6): must be at least 3s, got 1s"]);
    check("[relay]\nretry_max = '10ms'", &["relay.retry_max (outbox.toml:6): must be at least 1s, got 10ms"]);
    check(
        "[relay]\nordering = 'agregate'",
        &["relay.ordering (outbox.toml:6): `agregate` is not one of `aggregate` and `none`; did you mean `aggregate`?"],
    );
    check("[relay]\nurl = 'x'", &["relay.url (outbox.toml:6): unknown key; did you mean `database.url`?"]);
    check(
        "[log]\nlevel = 'loud'",
        &["log.level (outbox.toml:6): `loud` is not one of `error`, `warn`, `info`, `debug` and `trace`"],
    );
    check("[relay]\nwindow = 5\nwindow = 6", &["syntax (outbox.toml:7): invalid TOML: duplicate key `window`"]);
    check(
        "[relay]\nwindow = 0\nwindo = 1\nlease = 5",
        &[
            "relay.lease (outbox.toml:8): `5` has no unit; use one of ms, s, m, h, d, for example `50ms`",
            "relay.windo (outbox.toml:7): unknown key; did you mean `relay.window`?",
            "relay.window (outbox.toml:6): must be at least 1, got 0",
        ],
    );
}

#[test]
fn invalid_route_and_broker_tables_are_reported() {
    let check = |text: &str, expected: &[&str]| {
        assert_eq!(problems(&format!("[database]\nurl = 'postgres://x'\n{text}"), &[], &[]), expected);
    };
    check(
        "",
        &[
            "route: is missing; for example a `[[route]]` with a table `[route.stdout]`; for a Rust service, set OUTBOX__ROUTE__0__NAME and OUTBOX__ROUTE__0__URL to its route's; to inspect an outbox without publishing, run `outbox-relay console`",
        ],
    );
    check("[[route]]", &["route[0]: names no broker; add one of the tables `[route.stdout]` and `[route.rabbitmq]`"]);
    check(
        "[route.stdout]",
        &[
            "route (outbox.toml:3): is a list; write `[[route]]`",
            "route: is missing; for example a `[[route]]` with a table `[route.stdout]`; for a Rust service, set OUTBOX__ROUTE__0__NAME and OUTBOX__ROUTE__0__URL to its route's; to inspect an outbox without publishing, run `outbox-relay console`",
        ],
    );
    check(
        "[[route]]\nstdout = true",
        &[
            "route[0].stdout (outbox.toml:4): is a table, not a value; write `[route.stdout]`",
            "route[0]: names no broker; add one of the tables `[route.stdout]` and `[route.rabbitmq]`",
        ],
    );
    check(
        "[[route]]\n[route.rabitmq]\nurl = 'x'",
        &["route[0].rabitmq (outbox.toml:4): unknown broker `rabitmq`; did you mean `rabbitmq`?"],
    );
    check(
        "[[route]]\n[route.sqs]\nqueue_url = 'x'",
        &["route[0].sqs (outbox.toml:4): broker `sqs` is not compiled in; enable feature `sqs`"],
    );
    check(
        "[[route]]\n[route.stdout]\n[route.rabbitmq]\nurl = 'amqp://x'\nexchange = ''",
        &["route[0]: names several brokers: `rabbitmq` and `stdout`; keep exactly one of these tables"],
    );
    check(
        "[[route]]\nlease = '5s'\n[route.stdout]",
        &["route[0].lease (outbox.toml:4): unknown key; it can't be set per route; set `relay.lease`"],
    );
    check(
        "[[route]]\nname = ' '\n[route.stdout]",
        &["route[0].name (outbox.toml:4): must be 1 to 63 bytes without control characters, got 1 bytes"],
    );
    check(
        "[[route]]\n[route.rabbitmq]\nexchnge = 'x'",
        &[
            "route[0].rabbitmq.exchnge (outbox.toml:5): unknown key; did you mean `route[0].rabbitmq.exchange`?",
            "route[0].rabbitmq.url: is missing; for example amqp://localhost",
            "route[0].rabbitmq.exchange: is missing; for example orders",
        ],
    );
}

#[test]
fn hint_for_an_unknown_key_prefers_its_own_table() {
    let redis = VALID.replace("[route.stdout]", "[route.redis]\nurl = 'redis://x'\ntopic = 'x'");
    let found = load_text_for(&redis, &[], &[], &["redis"]).err().unwrap().join("\n");
    assert!(found.contains("unknown key; the keys of this table are `url`, `url_file`, `stream`, "), "{found}");
    let found = problems(VALID, &[], &["outboxes.schema=tenant_*"]).join("\n");
    assert!(found.contains("did you mean `outboxes.schemas`?"), "{found}");
}

#[test]
fn conflicting_keys_are_reported() {
    let table = "[route.rabbitmq]\nurl = 'amqp://x'\nexchange = ''\n";
    let check = |keys: &str, in_all: Option<&str>| {
        let found = problems(&VALID.replace("[route.stdout]", &format!("{table}{keys}")), &[], &[]);
        let text = |in_all: &str| {
            format!("confirm_timeout + 3 × connect_timeout ({in_all}) must be less than publish_timeout (30s)")
        };
        assert_eq!(found.len(), usize::from(in_all.is_some()), "{keys}: {found:?}");
        assert!(found.iter().all(|found| found.ends_with(&text(in_all.unwrap_or_default()))), "{keys}: {found:?}");
    };
    check("", None);
    check("confirm_timeout = '30s'", Some("45s"));
    check("confirm_timeout = '15s'", Some("30s"));
    check("confirm_timeout = '14s'", None);
    check("connect_timeout = '6s'", Some("30s"));
    let found = problems(VALID, &[("OUTBOX__DATABASE__MAX_CONNECTIONS", "2")], &["database.schema=pg_x"]);
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].starts_with("database.schema (--set): the schema name must not be"), "{found:?}");
    assert!(found[1].starts_with("database.max_connections (OUTBOX__DATABASE__MAX_CONNECTIONS): must be 3 to 100"));
}

#[cfg(all(feature = "nats", feature = "webhook"))]
mod consumers;
mod destinations;
mod routes;
#[cfg(all(feature = "kafka-base", feature = "rabbitmq", feature = "webhook"))]
mod urls;

#[test]
fn disabled_broker_error_names_its_feature() {
    let env = |name: &str, value: &str| (OsString::from(name), OsString::from(value));
    let env = vec![
        env("OUTBOX__DATABASE__URL", "postgres://x"),
        env("OUTBOX__ROUTE__0__RABBITMQ__URL", "amqp://x"),
        env("OUTBOX__ROUTE__0__RABBITMQ__EXCHANGE", "x"),
    ];
    let inputs = Inputs { env, ..Inputs::default() };
    let problems = load_with(&inputs, RUN, &["stdout"]).unwrap_err();
    let [problem] = problems.as_slice() else { panic!("{problems:?}") };
    assert_eq!(problem.key, "route[0].rabbitmq");
    assert_eq!(problem.problem, "broker `rabbitmq` is not compiled in");
    assert_eq!(problem.remedy.as_deref(), Some("enable feature `rabbitmq`"));
    load_with(&inputs, RUN, ALL).unwrap();
}

#[test]
fn invalid_retention_and_route_options_are_explained() {
    let check = |text: &str, key: &str, sentence: &str| {
        let found = problems(&format!("{VALID}{text}"), &[], &[]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with(&format!("{key} (outbox.toml:")) && found[0].contains(sentence), "{found:?}");
    };
    check("[history]\nkeep = '7'", "history.keep", "`7` has no unit");
    check("[history]\nkeep = '59m'", "history.keep", "must be 1h to 36500d, or `off`, got 59m");
    check("[dead_letters]\nkeep = '59m'", "dead_letters.keep", "must be 1h to 36500d, or `off`, got 59m");
    check("[history]\npartition = 'week'", "history.partition", "`week` is not one of `day` and `month`");
    let in_route = |text: &str, key: &str, sentence: &str| {
        let found = problems(&VALID.replace("[[route]]", &format!("[[route]]\n{text}")), &[], &[]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with(&format!("{key} (outbox.toml:")) && found[0].contains(sentence), "{found:?}");
    };
    in_route("unroutable = 'dead-letter'", "route[0].unroutable", "unknown key");
    in_route("format = 'avro'", "route[0].format", "`avro` is not one of `plain`, `cloudevents`");
    in_route("format = 'cloudevents'", "route[0].format", "stdout supports only `plain`");
    in_route("cloudevents_source = '/x'", "route[0].cloudevents_source", "requires a CloudEvents format");
}

#[test]
fn admin_api_token_and_database_url_are_loaded_from_the_admin_settings() {
    let env =
        [("OUTBOX__ADMIN__TOKEN", "geheim-0123456789"), ("OUTBOX__ADMIN__DATABASE_URL", "postgres://ops:geheim@x")];
    let settings = load_text(&format!("{VALID}[admin]\nlisten = '0.0.0.0:9464'"), &env, &[]).unwrap();
    assert!(settings.admin.token.as_ref().unwrap().is(b"geheim-0123456789"));
    assert_eq!(settings.admin.pg.as_ref().unwrap().url, "postgres://ops:geheim@x");
    assert!(!format!("{settings:?}").contains("geheim"), "{settings:?}");
    assert_eq!(load_text(VALID, &[], &[]).unwrap().admin.pg.unwrap().url, "postgres://relay:geheim@localhost/app");
    let short = "admin.token (OUTBOX__ADMIN__TOKEN): must have 16 to 512 characters, got 6; generate one with `openssl rand \
                 -hex 32`";
    assert_eq!(problems(VALID, &[("OUTBOX__ADMIN__TOKEN", "geheim")], &[]), [short]);
}

#[test]
fn trailing_line_breaks_in_variables_are_ignored() {
    let env = [
        ("OUTBOX__DATABASE__URL", "postgres://relay:geheim@localhost/app\n"),
        ("OUTBOX__ADMIN__TOKEN", "geheim-0123456789\r\n"),
        ("OUTBOX__RELAY__WINDOW", "7\n"),
        ("OUTBOX__RELAY__NAME", " spaces stay \n\n"),
    ];
    let settings = load_text(VALID, &env, &[]).unwrap();
    assert_eq!(settings.database.pg.as_ref().unwrap().url, "postgres://relay:geheim@localhost/app");
    assert!(settings.admin.token.as_ref().unwrap().is(b"geheim-0123456789"));
    assert_eq!((settings.outboxes[0].routes[0].config.window, settings.relay_name.as_str()), (7, " spaces stay "));
}

#[test]
fn invalid_environment_variables_are_reported() {
    let check = |name: &str, value: &str, expected: &str| {
        assert_eq!(problems(VALID, &[(name, value)], &[]), [expected]);
    };
    check(
        "OUTBOX__RELAY__MAX_ATEMPTS",
        "3",
        "OUTBOX__RELAY__MAX_ATEMPTS: unknown variable; did you mean `OUTBOX__RELAY__MAX_ATTEMPTS`?",
    );
    check("OUTBOX__DATABASE_URL", "x", "OUTBOX__DATABASE_URL: unknown variable; did you mean `OUTBOX__DATABASE__URL`?");
    check(
        "OUTBOX__relay__window",
        "3",
        "OUTBOX__relay__window: unknown variable; did you mean `OUTBOX__RELAY__WINDOW`?",
    );
    check("OUTBOX__ROUTE__NAME", "x", "OUTBOX__ROUTE__NAME: unknown variable; did you mean `OUTBOX__ROUTE__0__NAME`?");
    check("OUTBOX__RELAY__WINDOW", "", "OUTBOX__RELAY__WINDOW: is set but empty; give it a value or unset it");
    check("OUTBOX__RELAY__WINDOW", " ", "OUTBOX__RELAY__WINDOW: is set but empty; give it a value or unset it");
    check("OUTBOX__RELAY__WINDOW", "no", "relay.window (OUTBOX__RELAY__WINDOW): `no` is not a non-negative integer");
    check(
        "OUTBOX__RELAY__LEASE",
        "20",
        "relay.lease (OUTBOX__RELAY__LEASE): `20` has no unit; use one of ms, s, m, h, d, for example `50ms`",
    );
    assert_eq!(problems(VALID, &[("OUTBOX_TEST_PG_URL", ""), ("PATH", "x")], &[]), [""; 0]);
}

#[cfg(unix)]
#[test]
fn non_utf8_variable_is_rejected() {
    use std::os::unix::ffi::OsStringExt as _;
    let env = vec![("OUTBOX__RELAY__NAME".into(), OsString::from_vec(vec![0xff]))];
    let found = load_with(&Inputs { env, ..Inputs::default() }, Needs { database: false, route: false }, ALL);
    assert_eq!(found.unwrap_err()[0].to_string(), "OUTBOX__RELAY__NAME: is not valid UTF-8");
}

#[test]
fn precedence_is_flags_then_env_then_file_then_default() {
    let window = |text: &str, env: &[(&str, &str)], flags: &[&str]| {
        let settings = load_text(&format!("{VALID}{text}"), env, flags).unwrap();
        let shown = settings.effective_values.iter().find(|shown| shown.key == "relay.window").unwrap();
        assert_eq!(shown.value, settings.outboxes[0].routes[0].config.window.to_string());
        (settings.outboxes[0].routes[0].config.window, shown.origin.to_string().rsplit('/').next().unwrap().to_owned())
    };
    let (file, env, flag) = ("[relay]\nwindow = 5", [("OUTBOX__RELAY__WINDOW", "6")], ["relay.window=7"]);
    assert_eq!(window("", &[], &[]), (2000, "default".into()));
    assert_eq!(window(file, &[], &[]), (5, "outbox.toml:6".into()));
    assert_eq!(window("", &env, &[]), (6, "OUTBOX__RELAY__WINDOW".into()));
    assert_eq!(window(file, &env, &[]), (6, "OUTBOX__RELAY__WINDOW".into()));
    assert_eq!(window(file, &env, &flag), (7, "--set".into()));

    let text = VALID.replace("[[route]]", "[[route]]\nwindow = 9\nordering = 'none'");
    let settings = load_text(&text, &env, &flag).unwrap();
    assert_eq!(
        (settings.outboxes[0].routes[0].config.window, settings.outboxes[0].routes[0].config.ordering),
        (9, crate::Ordering::None)
    );
}

#[test]
fn on_dead_follows_the_ordering_unless_it_is_set() {
    let cases = [
        ("", "", "block"),
        ("", "ordering = 'none'", "continue"),
        ("ordering = 'none'", "", "continue"),
        ("ordering = 'none'", "ordering = 'aggregate'", "block"),
        ("on_dead = 'continue'", "", "continue"),
        ("", "on_dead = 'continue'", "continue"),
        ("on_dead = 'block'", "ordering = 'none'", "block"),
        ("ordering = 'none'", "on_dead = 'block'", "block"),
        ("on_dead = 'continue'", "on_dead = 'block'", "block"),
    ];
    for (relay, route, expected) in cases {
        let text = VALID.replace("[[route]]", &format!("[relay]\n{relay}\n[[route]]\n{route}"));
        let settings = load_text(&text, &[], &[]).unwrap();
        assert_eq!(settings.outboxes[0].routes[0].config.blocks_failed_events(), expected == "block", "{text}");

        // `check --show` lists a route's value after that of `[relay]`.
        let shown = settings.effective_values.iter().rfind(|shown| shown.key.ends_with(".on_dead")).unwrap();
        assert_eq!(shown.value, expected, "{text}");
    }
}

#[test]
fn configuration_can_come_entirely_from_the_environment() {
    let env = [("OUTBOX__DATABASE__URL", "postgres://x"), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let settings = load_text("", &env, &["route.name=orders"]).unwrap();
    assert_eq!(settings.outboxes[0].routes[0].destinations[0].broker.name(), "stdout");
    assert_eq!(settings.outboxes[0].routes[0].config.name, "orders");
    assert_eq!(settings.admin.listen, Some(([127, 0, 0, 1], 9464).into()));
    assert!(load_text("", &env, &["admin.listen=off"]).unwrap().admin.listen.is_none());
    let found = load_with(&Inputs::default(), RUN, ALL).unwrap_err();
    let text = found.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
    assert!(text.contains("database.url: is missing; there is no `outbox.toml` here"), "{text}");
    assert!(text.contains("set OUTBOX__DATABASE__URL") && text.contains("set OUTBOX__ROUTE__0__STDOUT={}"), "{text}");
}

#[test]
fn secrets_load_from_files_and_are_redacted() {
    let directory = tempfile::tempdir().unwrap();
    let secret = directory.path().join("url");
    std::fs::write(&secret, "postgres://relay:versteckt@localhost/app\n").unwrap();
    let path = secret.to_str().unwrap();
    let settings = load_text(VALID, &[("OUTBOX__DATABASE__URL_FILE", path)], &[]).unwrap();
    assert_eq!(settings.database.pg.as_ref().unwrap().url, "postgres://relay:versteckt@localhost/app");
    let shown = format!("{settings:?} {}", serde_json::to_string(&settings.effective_values).unwrap());
    assert!(!shown.contains("versteckt") && !shown.contains("geheim"), "{shown}");
    assert!(shown.contains("postgres://relay:***@localhost/app"));

    let settings =
        load_text(&VALID.replace("url =", "url_file ="), &[("OUTBOX__DATABASE__URL", "postgres://env")], &[]);
    assert_eq!(settings.unwrap().database.pg.unwrap().url, "postgres://env");

    let both = VALID.replace("url =", &format!("url_file = '{path}'\nurl ="));
    let contradiction = "database.url_file (outbox.toml:2): contradicts `database.url`, which is set in the same place; keep one of them";
    assert_eq!(problems(&both, &[], &[]), [contradiction]);
    let exposed = "database.url (--set): may contain a secret, and other users can see command lines; set `database.url_file` or a variable";
    assert_eq!(problems(VALID, &[], &["database.url=postgres://u:geheim@h"]), [exposed]);

    let check = |content: Option<&str>, expected: &str| {
        match content {
            Some(content) => std::fs::write(&secret, content).unwrap(),
            None => std::fs::remove_file(&secret).unwrap(),
        }
        let found = problems(VALID, &[("OUTBOX__DATABASE__URL_FILE", path)], &[]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains(expected) && !found[0].contains("geheim"), "{found:?}");
    };
    check(Some("geheim"), "is not a URL");
    check(Some("\n"), "is empty");
    check(Some("postgres://u@h/app\ngeheim\n"), "must be one line");
    check(None, "can't be read");
    // A secret that is mistakenly given in place of a file path must not appear in the error.
    for misplaced in ["postgres://u:geheim@h/d", "geheim", "/postgres://u:geheim@h/d"] {
        let found = problems(VALID, &[("OUTBOX__DATABASE__URL_FILE", misplaced)], &[]);
        assert!(found.len() == 1 && found[0].contains("can't be read") && !found[0].contains("geheim"), "{found:?}");
    }
    let malformed = VALID.replace("app'", "app");
    assert!(problems(&malformed, &[], &[]).iter().all(|problem| !problem.contains("geheim")));
}

#[test]
fn every_default_parses() {
    for key in registry::keys(crate::cli::brokers::ALL) {
        if let Some(text) = key.default_text() {
            key.parse(&text).unwrap_or_else(|error| panic!("{}: {error}", key.name));
        }
    }
    // Defaults that the key table states as literals must match those of the engine.
    let settings = load_text(VALID, &[], &[]).unwrap();
    assert_eq!(settings.outboxes[0].routes[0].config, RouteConfig::new("default"));
}

/// Checks that a broker table with only its required keys produces the publisher's default config.
macro_rules! defaults_match_the_publisher {
    ($($test:ident: $feature:literal, $table:literal, $own:expr;)*) => {$(
        #[cfg(feature = $feature)]
        #[test]
        fn $test() {
            let text = VALID.replace("[route.stdout]", concat!("[route.", $feature, "]\n", $table));
            let settings = load_text_for(&text, &[], &[], &[$feature]).unwrap();
            let mut config = $own;
            config = settings.outboxes[0].routes[0].destinations[0].broker.to_options().into_config().map_err(|_| config).expect("the table deserializes");
            assert!(config == $own, "{config:?} differs from {:?}", $own);
        }
    )*};
}

defaults_match_the_publisher! {
    rabbitmq_defaults_match_the_publisher: "rabbitmq", "url = 'amqp://x'\nexchange = 'x'",
        outbox_rabbitmq::RabbitMqConfig::new("amqp://x", "x");
    nats_defaults_match_the_publisher: "nats", "url = 'nats://x'",
        outbox_nats::NatsConfig::new("nats://x", outbox_nats::DEFAULT_TOPIC);
    sqs_defaults_match_the_publisher: "sqs", "queue_url = 'https://x/1/q'\nregion = 'r'",
        outbox_sqs::SqsConfig::new("https://x/1/q").with_region("r");
    sns_defaults_match_the_publisher: "sns", "topic_arn = 'arn:aws:sns:eu-west-1:123456789012:t'",
        outbox_sns::SnsConfig::new("arn:aws:sns:eu-west-1:123456789012:t");
    redis_defaults_match_the_publisher: "redis", "url = 'redis://x'",
        outbox_redis::RedisConfig::new("redis://x", outbox_redis::DEFAULT_STREAM);
    kafka_defaults_match_the_publisher: "kafka", "brokers = 'x:9092'", outbox_kafka::KafkaConfig::new("x:9092");
    webhook_defaults_match_the_publisher: "webhook", "url = 'https://x/'\nsecret = 'whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw'",
        outbox_webhook::WebhookConfig::new("https://x/", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
}

#[cfg(all(feature = "rabbitmq", feature = "nats", feature = "sqs"))]
#[test]
fn all_broker_table_problems_are_reported_with_their_origins() {
    let check = |table: &str, env: &[(&str, &str)], expected: &[&str]| {
        let text = VALID.replace("[route.stdout]\n", &format!("[route.{table}"));
        let found = load_text_for(&text, env, &[], &["rabbitmq", "nats", "sqs"]).err().unwrap_or_default();
        assert_eq!(found, expected);
    };
    check(
        "rabbitmq]\nurl = 'amqp://u:geheim%zz@h'\nexchange = 'x'\nconfirm_timeout = '1d'\nchannels = 0",
        &[],
        &[
            "route[0].rabbitmq.channels (outbox.toml:8): must be 1 to 64, got 0",
            "route[0].rabbitmq.confirm_timeout (outbox.toml:7): must be 100ms to 1h, got 24h",
            "route[0].rabbitmq.url (outbox.toml:5): has a `%` that is not followed by two hexadecimal digits; write `%25` for a literal `%`",
        ],
    );
    check(
        "rabbitmq]\nurl = 'amqp://h'\nexchange = 'x'\nconfirm_timeout = '1m'",
        &[],
        &[
            "route[0].rabbitmq.confirm_timeout (outbox.toml:7): confirm_timeout + 3 × connect_timeout (75s) must be less than publish_timeout (30s)",
        ],
    );
    check(
        "nats]\nurl = 'nats://h'\nuser = 'relay'\npassword = 'geheim'",
        &[("OUTBOX__ROUTE__0__NATS__TOKEN", "geheim")],
        &["route[0].nats.user (outbox.toml:6): conflicts with token; use one authentication method"],
    );
    check(
        "sqs]\nqueue_url = 'orders'\nconnect_timeout = '0s'",
        &[],
        &[
            "route[0].sqs.queue_url (outbox.toml:5): must be the URL of a queue such as https://sqs.eu-west-1.amazonaws.com/123456789012/orders",
            "route[0].sqs.connect_timeout (outbox.toml:6): must be 100ms to 1h, got 0s",
        ],
    );
    check(
        "rabbitmq]\nurl = 'amqp://h'\nexchange = 'x'\nformat = 'cloudevents'",
        &[],
        &[
            "route[0].rabbitmq.format (outbox.toml:7): unknown key; it belongs in `[[route]]`, above `[route.rabbitmq]`: set `route[0].format`",
        ],
    );
    // A missing file is reported at startup, not at the first connection.
    for key in ["creds_file", "password_file", "ca_file"] {
        let user = if key == "password_file" { "user = 'relay'\n" } else { "" };
        let missing = format!(
            "route[0].nats.{key} (outbox.toml:{}): `/nowhere/x` can't be read: No such file or directory (os error 2)",
            5 + user.lines().count() + 1
        );
        let text = format!("[route.nats]\nurl = 'tls://h'\n{user}{key} = '/nowhere/x'");
        let text = VALID.replace("[route.stdout]\n", &text);
        let found = load_text_for(&text, &[], &[], &["nats"]).err().unwrap_or_default();
        assert!(found.contains(&missing), "{found:?}");
    }
}

#[test]
fn non_canonical_route_index_is_rejected() {
    for name in ["OUTBOX__ROUTE__00__NAME", "OUTBOX__ROUTE__+0__NAME"] {
        let expected = format!("{name}: unknown variable; did you mean `OUTBOX__ROUTE__0__NAME`?");
        assert_eq!(problems(VALID, &[(name, "orders")], &[]), [expected]);
    }
    assert_eq!(problems(VALID, &[], &["route[00].name=orders"]).len(), 1);
}
