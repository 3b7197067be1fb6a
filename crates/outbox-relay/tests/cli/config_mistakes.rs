//! Errors and warnings for common mistakes in a configuration.

use crate::binary::{Finished, relay};

fn check(config: &str) -> Finished {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("outbox.toml"), config).unwrap();
    relay(directory.path(), &["check"], &[("OUTBOX__DATABASE__URL", "postgres://localhost/unused")], "")
}

#[test]
fn only_the_first_of_many_problems_are_reported() {
    for (table, value) in [("", "1"), ("[relay]", "1"), ("[[route]]", "{}")] {
        let keys: String = (0..60_000).map(|key| format!("k{key}={value}\n")).collect();
        let refused = check(&format!("{table}\n{keys}"));
        assert_eq!((refused.code, refused.stderr.lines().count()), (Some(2), 52));
    }
}

#[test]
fn duplicate_key_is_named() {
    let refused = check("[admin]\ntoken = 's3cret'\ntoken = 's3cret'").stderr;
    assert!(refused.contains("duplicate key `token`") && !refused.contains("s3cret"), "{refused}");
}
