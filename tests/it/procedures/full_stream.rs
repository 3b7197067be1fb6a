//! A NATS stream that fills up.

use outbox_fixtures::nats::private_server_with;
use outbox_testkit::services::nats::Version;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::RelayConfig;

#[tokio::test(flavor = "multi_thread")]
async fn nearly_full_nats_stream_is_a_warning_and_can_be_enlarged() {
    let server = private_server_with(Version::New, "");
    let db = Database::shared("full_stream");
    let with_limit = |size: &str| {
        RelayConfig::new(&db.url())
            .with("route.0.url", &format!("{}?topic=events.{{event_type}}&max_bytes={size}", server.url()))
    };
    let config = with_limit("1MiB");
    expect(call(&config, "provision --apply"), 0, &[]);
    let fill =
        || db.psql("SELECT outbox.enqueue('a', '1', 'b', to_json(repeat('x', 100000))) FROM generate_series(1, 9)");
    fill();
    let relay = config.start_with(&[]).await;
    until_command("status warns", async || call(&config, "status").1.contains("nearly_full")).await;
    expect(call(&config, "check --connect"), 0, &["86% of max_bytes"]);
    assert_eq!(relay.probe("/readyz").await.0, 200);

    expect(call(&with_limit("4MiB"), "provision --apply"), 0, &["max_bytes 1MiB", "provision --grow"]);
    expect(call(&with_limit("4MiB"), "provision --grow"), 0, &["max_bytes 4MiB"]);
    expect(call(&config, "provision --grow"), 0, &["max_bytes 4MiB"]);
    fill();
    until("all events fit", async || db.count("events").await == 0).await;
}
