//! Interrupts messages whose acknowledgements a leader change has lost.
//!
//! In a cluster, one server is the leader of each stream. A leader that steps down or crashes does not answer the
//! messages that it holds, and the connection stays up. The only notice is the advisory, a message with which the
//! next leader announces its election. If that is denied or lost, the messages time out instead.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Client;
use futures_util::StreamExt as _;
use tokio::time::sleep;

use super::monitor::{ADVISORIES, Monitor};

/// How long after an advisory a message can still be lost, because a leader announces itself before it subscribes to
/// the stream's subjects.
const TAKEOVER: Duration = Duration::from_millis(100);

/// Time for unaffected messages to be acknowledged, so that they are not resent.
const GRACE: Duration = Duration::from_millis(150);

/// How many elections are handled at once, so that waiting out one does not hide the next.
const MAX_ELECTIONS: usize = 1_000;

/// Whether the account's streams may have replicas. A server without JetStream reaches streams on other servers.
pub(super) fn is_clustered(client: &Client) -> bool {
    let server = client.server_info();
    server.cluster.is_some() || !server.jetstream
}

/// Subscribes to advisories, and handles each election until the client closes.
pub(super) async fn watch(client: Client, monitor: Arc<Monitor>) {
    // Subscribe only on demand. A session that publishes no events, such as a subscriber's, then needs no permission
    // for advisories.
    monitor.pending.until_election_watch_is_requested().await;

    let Ok(advisories) = client.subscribe(ADVISORIES).await else { return };
    monitor.mark_watching_elections();
    if is_clustered(&client) {
        // An election before the subscription would have gone unnoticed.
        monitor.on_leader_change();
    }

    advisories.for_each_concurrent(MAX_ELECTIONS, |advisory| on_election(advisory, &monitor)).await;
}

/// Interrupts the messages that were sent before the new leader took over, if this session uses its stream.
async fn on_election(advisory: async_nats::Message, monitor: &Monitor) {
    let stream = advisory.subject.as_str().rsplit('.').next().unwrap_or_default();
    if !monitor.pending.uses_stream(stream) {
        return;
    }

    monitor.on_leader_change();
    tracing::info!(stream, "stream leader changed; resending unacknowledged events");

    sleep(TAKEOVER).await;
    let first_unaffected = monitor.pending.next_token();

    sleep(GRACE).await;
    monitor.pending.report_leader_change_before(first_unaffected);
}
