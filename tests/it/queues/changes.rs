//! Turning the key on and off, and renaming or removing the destination.

use outbox_core::{RouteReport, Selection, Store as _};
use outbox_pg::{PgConfig, PgStore};

use super::{QUEUED, TRICKLE, assert_complete, endpoint, fan_out, receives_more, reports};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{seconds, until};
use crate::fixtures::destination::Restartable as _;
use crate::fixtures::load;
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::{Relay, RelayConfig};

/// Outlasts a stall. If the old relay's lease expired, the new one would take over instead of standing by.
const LEASE: &str = "15s";

/// Starts a relay, and stops the old one once the new one is ready.
async fn roll_out(old: Relay, config: &RelayConfig) -> Relay {
    let new = config.start_with(&[]).await;
    until("the new relay stands by", async || {
        let (status, body) = new.probe("/readyz").await;
        status == 200 && body["routes"][0]["standby"] == "the queued destinations differ"
    })
    .await;
    assert_eq!(old.stop().await, Some(0));
    new
}

#[tokio::test(flavor = "multi_thread")]
async fn turning_the_queue_on_and_off_in_rolling_deploys_keeps_the_order() {
    let db = Database::shared("queues_toggle");
    let (mut direct, mut partner) = (endpoint().await, endpoint().await);
    let off = fan_out(&db.url(), &[("direct", &direct), ("partner", &partner)]).with("relay.lease", LEASE);
    let on = fan_out(&db.url(), &[("direct", &direct), ("partner+", &partner)]).with("relay.lease", LEASE);
    load::prepare(&db).await;
    let relay = off.start_with(&[]).await;
    let writer = load::trickle(&db.url(), TRICKLE, 3);
    receives_more(&partner, 5).await;
    expect(call(&on, "migrate up"), 0, &[]);
    let relay = roll_out(relay, &on).await;
    until("the queue is used", async || relay.buckets().await == 64).await;
    receives_more(&partner, 5).await;

    // The pause leaves a backlog for a destination that is up, which direct events could overtake.
    expect(call(&on, "routes pause partner --reason test"), 0, &["paused"]);
    until("the queue has a backlog", async || db.number(QUEUED).await > 20).await;
    let checked = endpoint().await;
    expect(
        call(&fan_out(&db.url(), &[("partner", &checked)]), "check --connect"),
        0,
        &["warning: queue `partner`: is not in this configuration"],
    );
    let relay = roll_out(relay, &off).await;
    reports(&relay, "queue_stuck").await;
    let second = off.start_with(&[]).await;
    second.wait_owner().await;
    let queued = db.number(QUEUED).await;
    receives_more(&direct, 10).await;
    assert!(db.number(QUEUED).await > queued, "the destination stays queued");
    relay.wait_owner().await;
    until_command("status says why", async || call(&off, "status").1.contains("queue_stuck")).await;

    expect(call(&off, "routes resume partner"), 0, &["resumed"]);
    let active = "SELECT jsonb_array_length(queues::jsonb -> 'active')::bigint FROM outbox.config_in_force";
    until("the queue is closed", async || db.number(active).await == 0).await;
    receives_more(&partner, 10).await;
    writer.stop().await;
    assert_complete(&db, &mut direct).await;
    assert_complete(&db, &mut partner).await;
    until_command("no problem is left", async || call(&off, "status --exit-code").0 == 0).await;
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn renaming_a_queued_destination_halts_the_rollout() {
    let db = Database::shared("queues_renamed");
    let (direct, partner) = (endpoint().await, endpoint().await);
    let queued = fan_out(&db.url(), &[("direct", &direct), ("partner+", &partner)]);
    expect(call(&queued, "migrate up"), 0, &[]);
    let old = queued.start_with(&[]).await;
    old.wait_owner().await;
    for name in ["renamed", "renamed+"] {
        let renamed = fan_out(&db.url(), &[("direct", &direct), (name, &partner)]);
        expect(call(&renamed, "migrate up"), 0, &[]);
        let new = renamed.start_with(&[]).await;
        until("/readyz says why", async || {
            let (status, body) = new.probe("/readyz").await;
            assert_eq!(status, 503, "{body}");
            body["routes"][0]["ready"] == true
                && body["reason"].to_string().contains("renames the queued destination `partner`")
        })
        .await;
        until_command("status says why", async || call(&queued, "status").1.contains("renames the queued")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_a_former_destination_hold_only_a_route_that_could_overtake_them() {
    let db = Database::shared("queues_removed");
    let (direct, mut partner) = (endpoint().await, endpoint().await);
    let queued = fan_out(&db.url(), &[("direct", &direct), ("partner+", &partner)]);
    let renamed = fan_out(&db.url(), &[("direct", &direct), ("renamed", &partner)]);
    let removed = fan_out(&db.url(), &[("direct", &direct)]);
    load::prepare(&db).await;
    expect(call(&queued, "migrate up"), 0, &[]);
    partner.kill_server().await;
    load::fill(&db, 10, 2).await;
    let relay = queued.start_with(&[]).await;
    until("the outbox is empty", async || db.count("events").await == 0).await;
    assert_eq!(relay.stop().await, Some(0));
    partner.restart_server().await;

    // A store that does not look for queues stands for a relay of an earlier release.
    let unaware = PgStore::new(&PgConfig::new(db.url()), "older").unwrap();
    let assert_refused = async || {
        let refusal =
            unaware.acquire(&Selection::everything("orders"), seconds(3), &RouteReport::default()).await.unwrap_err();
        assert!(refusal.to_string().contains("relay_must_support_queued_destinations"), "{refusal}");
    };
    assert_refused().await;

    load::fill(&db, 10, 2).await;
    expect(call(&renamed, "run --until-idle"), 3, &["waits for 10 events in the queue of `partner`"]);
    assert_eq!((direct.received().len(), partner.received().len()), (10, 0));
    assert_refused().await;

    let relay = removed.start_with(&[]).await;
    until("the other destination continues", async || direct.received().len() == 20).await;
    reports(&relay, "queue_stranded").await;
    until_command("status says so", async || call(&removed, "status").1.contains("queue_stranded")).await;
    db.psql("DROP SCHEMA outbox_queue_partner CASCADE");
    until_command("no problem is left", async || call(&removed, "status --exit-code").0 == 0).await;
    assert_eq!(relay.stop().await, Some(0));
    assert!(
        unaware
            .acquire(&Selection::everything("orders"), seconds(3), &RouteReport::default())
            .await
            .unwrap()
            .owned()
            .is_some()
    );
}
