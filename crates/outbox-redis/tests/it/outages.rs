//! Servers that are reachable but refuse writes.

use outbox_core::{ErrorKind, Publisher};
use outbox_fixtures::publishing::until;
use outbox_fixtures::redis::private_server_with;
use outbox_testkit::services::process::free_port;

use crate::fixture::{assert_refused, connect, duplicates, events, ids, new_config, run, stored_ids};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_writes_are_outages_and_store_nothing() {
    let primary = private_server_with(&[]);
    let follow = format!("REPLICAOF 127.0.0.1 {}", primary.port());
    // The primary refuses the replica, which therefore never loads data.
    run(&primary.url(), "CONFIG SET requirepass unknown").await;
    let server = private_server_with(&[]);
    let url = server.url();
    let publisher = connect(new_config(&url, "orders"));
    let mut stored = Vec::new();
    for (begin, code, end) in [
        ("CONFIG SET maxmemory 1", "OOM", "CONFIG SET maxmemory 0"),
        ("CONFIG SET min-replicas-to-write 1", "NOREPLICAS", "CONFIG SET min-replicas-to-write 0"),
        (follow.as_str(), "READONLY", "REPLICAOF NO ONE"),
    ] {
        run(&url, begin).await;
        assert_refused(&publisher, ErrorKind::Unavailable, None, code).await;
        run(&url, end).await;
        let sent = events(1);
        assert_eq!(duplicates(&publisher, &sent).await, [false]);
        stored.extend(sent);
    }
    assert_eq!(stored_ids(&url, "orders").await, ids(&stored));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_one_shard_works_once_it_serves_its_slots() {
    // The default cluster port, the client port plus 10,000, may be out of range.
    let port = free_port().unwrap().to_string();
    let server = private_server_with(&["--cluster-enabled", "yes", "--cluster-port", &port]);
    let fixed = connect(new_config(server.url(), "orders"));
    assert_refused(&fixed, ErrorKind::Unavailable, None, "CLUSTERDOWN").await;
    run(&server.url(), "CLUSTER ADDSLOTSRANGE 0 16383").await;
    until(|| async { fixed.check().await.is_ok() }).await;
    for stream in ["orders", "{aggregate_type}"] {
        let publisher = connect(new_config(server.url(), stream));
        assert_eq!(publisher.warnings().await.unwrap(), [""; 0]);
        let sent = events(2);
        assert_eq!(duplicates(&publisher, &sent[..1]).await, [false]);
        assert_eq!(duplicates(&publisher, &sent).await, [true, false]);
    }
}
