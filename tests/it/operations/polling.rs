//! Waits that would otherwise start a process several times a second.

use std::time::Duration;

use outbox_testkit::services::postgres::Session;
use tokio::task::block_in_place;

use crate::fixtures::deadline::{guarded, pass, until};

const COMMAND_INTERVAL: Duration = Duration::from_millis(750);

/// Like [`until`], for a condition that runs a command of the binary.
#[track_caller]
pub(crate) fn until_command(what: &str, mut condition: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    guarded(what, async move {
        while !condition().await {
            pass(COMMAND_INTERVAL).await;
        }
    })
}

/// Waits until a query returns the `expected` rows, as `psql` prints them. The query may fail meanwhile.
pub(crate) async fn until_rows(url: &str, query: &str, expected: &str) {
    let mut session = Session::new(url);
    let what = format!("{query} gives {expected}");
    until(&what, async || block_in_place(|| session.query(query)).is_ok_and(|rows| rows == expected)).await;
}
