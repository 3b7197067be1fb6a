//! Errors and warnings for common mistakes in a configuration.

use outbox_fixtures::tier::workload;

use crate::cli::binary::{Finished, relay};

fn check(config: &str) -> Finished {
    run(&["check"], config)
}

fn run(args: &[&str], config: &str) -> Finished {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("outbox.toml"), config).unwrap();
    relay(directory.path(), args, &[("OUTBOX__DATABASE__URL", "postgres://localhost/unused")], "")
}

#[test]
fn number_of_reported_problems_is_capped() {
    for (table, value) in [("", "1"), ("[relay]", "1"), ("[[route]]", "{}")] {
        let keys: String = (0..workload(200, 5_000, 60_000)).map(|key| format!("k{key}={value}\n")).collect();
        let refused = check(&format!("{table}\n{keys}"));
        assert_eq!((refused.code, refused.stderr.lines().count()), (Some(2), 52));
    }
}

#[test]
fn misspelled_variable_gets_a_hint_whether_or_not_the_configuration_is_valid() {
    let directory = tempfile::tempdir().unwrap();
    let check = |variable: &str, code: i32| {
        let env = [
            (variable, "postgres://localhost/unused"),
            ("OUTBOX__ROUTE__0__STDOUT", "{}"),
            ("OUTBOX_ADMIN_TOKEN", "s3cret-0123456789"),
        ];
        let done = relay(directory.path(), &["check"], &env, "");
        assert!(done.code == Some(code) && !format!("{done:?}").contains("s3cret"), "{done:?}");
        assert!(
            done.stderr.contains("OUTBOX_ADMIN_TOKEN: is ignored; did you mean `OUTBOX__ADMIN__TOKEN`?"),
            "{done:?}"
        );
    };
    check("OUTBOX__DATABASE__URL", 0);
    check("OUTBOX_DATABASE_URL", 2);
}

#[test]
fn duplicate_key_error_names_the_key() {
    let refused = check("[admin]\ntoken = 's3cret'\ntoken = 's3cret'").stderr;
    assert!(refused.contains("duplicate key `token`") && !refused.contains("s3cret"), "{refused}");
}

#[cfg(feature = "rabbitmq")]
#[test]
fn check_warns_of_overlapping_routes_and_exchange_placeholders_and_shows_a_sample_topic() {
    let checked = check(
        "[[route]]\nname = 'a'\nmatch.aggregate_type = ['order']\n[route.stdout]\n\
         [[route]]\nname = 'b'\nmatch.aggregate_type = ['order', 'user']\n[route.rabbitmq]\nurl = 'amqp://localhost'\n\
         exchange = '{aggregate_type}'\ntopic = '{header:key:tokens}.{event_type}'\nproperties_from_headers = ['priority']",
    );
    assert_eq!(checked.code, Some(0), "{checked:?}");
    for expected in ["not fanned out", "exchange is not a template", "`header.value.order%2Eplaced`"] {
        assert!(checked.stdout.contains(expected), "{checked:?}");
    }
}

#[cfg(feature = "rabbitmq")]
#[test]
fn check_names_the_destination_of_a_fan_out() {
    let checked = check(
        "[[route]]\n[[route.destination]]\nname = 'log'\n[route.destination.stdout]\n\
         [[route.destination]]\nname = 'old'\n[route.destination.rabbitmq]\nurl = 'amqp://localhost'\n\
         exchange = '{aggregate_type}'",
    );
    assert_eq!(checked.code, Some(0), "{checked:?}");
    for expected in [
        "route[0].destination[1].rabbitmq.exchange is not a template",
        "route `default`, destination `old`: sample topic",
    ] {
        assert!(checked.stdout.contains(expected), "{checked:?}");
    }
}

#[test]
fn invalid_capture_settings_are_named_in_the_error() {
    const CAPTURE: &str = "[capture]\nslot = 'app'\n[[capture.table]]\nname = 'public.outboxevent'\n";
    for (settings, expected) in [
        ("", "needs [capture]"),
        ("[capture]\nmessage_prefix = 'a'", "capture.slot"),
        ("[capture]\nslot = 'a'", "is required unless message_prefix"),
        (&CAPTURE.replace("'app'", "'App'"), "lowercase"),
        (&CAPTURE.replace("public.", ""), "schema.table"),
        (&CAPTURE.replace("[[capture.table]]", "[capture.table]"), "write `[[capture.table]]`"),
        (&format!("{CAPTURE}paylod = 'a'"), "unknown field `paylod`"),
        (&format!("{CAPTURE}created_at = 1"), "created_at: invalid type"),
        (&format!("{CAPTURE}[wal]\nurl = 'postgres://u:s3cret@localhost/a?sslmod=x'"), "wal.url"),
    ] {
        let Finished { code, stderr, .. } = run(&["wal", "sql"], &format!("[[route]]\n[route.stdout]\n{settings}"));
        assert_eq!(code, Some(2), "{settings}: {stderr}");
        assert!(stderr.contains(expected) && !stderr.contains("s3cret"), "{settings}: {stderr}");
    }

    let args = ["wal", "sql", "--set", r#"capture.table=[{"name":"a.b\"c"}]"#];
    let done = run(&args, &format!("[[route]]\n[route.stdout]\n{CAPTURE}"));
    assert_eq!(done.code, Some(0), "{done:?}");
    assert!(done.stdout.contains(r#"CREATE PUBLICATION "app" FOR TABLE "a"."b""c""#), "{done:?}");
}
