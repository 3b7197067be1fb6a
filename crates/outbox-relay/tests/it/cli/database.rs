//! A test database that already has the outbox schema.

use outbox_testkit::services::postgres::{TestDb, require_copy};

use crate::cli::binary::relay;

/// Copies a database that `migrate up` has prepared.
#[track_caller]
pub(crate) fn migrated(name: &str) -> TestDb {
    require_copy(name, "cli", |url| {
        let directory = tempfile::tempdir().unwrap();
        let done = relay(directory.path(), &["migrate", "up"], &[("OUTBOX__DATABASE__URL", url)], "");
        assert_eq!(done.code, Some(0), "{done:?}");
    })
}
