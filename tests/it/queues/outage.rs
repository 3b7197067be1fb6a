//! One of three destinations fails, and the others continue.

use super::{QUEUED, TRICKLE, assert_complete, endpoint, fan_out, receives_more};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, pass, seconds, until};
use crate::fixtures::destination::Restartable as _;
use crate::fixtures::load;
use crate::fixtures::polling::until_command;

#[tokio::test(flavor = "multi_thread")]
async fn destination_that_is_down_holds_no_other_and_catches_up_in_order_through_a_kill() {
    let db = Database::shared("queues_outage");
    let (mut direct, mut other, mut partner) = (endpoint().await, endpoint().await, endpoint().await);
    let config = fan_out(&db.url(), &[("direct", &direct), ("other+", &other), ("partner+", &partner)]);
    load::prepare(&db).await;
    expect(call(&config, "migrate up"), 0, &["schema outbox_queue_partner: "]);
    let relay = config.start_with(&[]).await;
    let writer = load::trickle(&db.url(), TRICKLE, 10);
    receives_more(&partner, 5).await;

    partner.kill_server().await;
    let backlog: u16 = if is_full() { 1_000 } else { 120 };
    load::fill(&db, backlog.into(), 5).await;
    until("the direct destination has the backlog", async || direct.request_count() > usize::from(backlog)).await;
    pass(seconds(if is_full() { 60 } else { 0 })).await;
    receives_more(&other, 10).await;
    until("the queue has the backlog", async || db.number(QUEUED).await > i64::from(backlog)).await;
    until("/readyz names the destination alone", async || {
        let (status, body) = relay.probe("/readyz").await;
        let unready = body["routes"].as_array().unwrap().iter().filter(|route| route["ready"] == false);
        status == 200 && Vec::from_iter(unready.map(|route| route["route"].clone())) == ["partner"]
    })
    .await;
    let is_named = async || call(&config, "status --exit-code").1.contains("broker_unavailable (route partner");
    until_command("status names the destination", is_named).await;
    assert!(relay.scrape().await.contains("outbox_breaker_state{outbox=\"partner\",route=\"partner\"}"));
    assert_eq!(relay.probe("/api/v1/status").await.1["schema"], "outbox");
    assert_eq!(relay.probe("/api/v1/status?outbox=partner").await.1["schema"], "outbox_queue_partner");
    assert!(relay.http_get("/ui/", "").await.1.contains("broker_unavailable"));

    partner.restart_server().await;
    receives_more(&partner, usize::from(backlog / 10)).await;
    relay.kill9().await;
    let relay = config.start_with(&[]).await;
    receives_more(&direct, 5).await;
    writer.stop().await;
    for endpoint in [&mut direct, &mut other, &mut partner] {
        assert_complete(&db, endpoint).await;
    }
    assert_eq!(relay.stop().await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_event_holds_its_aggregate_at_its_destination_alone() {
    let db = Database::shared("queues_blocked");
    let (direct, partner) = (endpoint().await, endpoint().await);
    let config = fan_out(&db.url(), &[("direct", &direct), ("partner+", &partner)]);
    expect(call(&config, "migrate up"), 0, &[]);
    db.psql("SELECT outbox.enqueue('order', '1', 'placed', to_json(repeat('x', size))) FROM unnest('{9000,9}'::int[]) AS size");

    let limited = config.clone().with("route.0.destination.1.webhook.max_message_bytes", "4KiB");
    expect(call(&limited, "run --until-idle"), 3, &["blocked"]);
    assert_eq!((direct.received().len(), partner.received().len()), (2, 0));

    expect(call(&config, "blocked retry --all --outbox partner"), 0, &["1 will be sent again"]);
    expect(call(&config, "run --until-idle"), 0, &[]);
    let [direct, partner] =
        [direct, partner].map(|endpoint| endpoint.received().iter().map(|each| each.body.len()).collect::<Vec<_>>());
    assert_eq!(partner, direct);
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_event_is_a_dead_letter_for_its_destination_alone() {
    let db = Database::shared("queues_poison");
    let (direct, partner) = (endpoint().await, endpoint().await);
    let config = fan_out(&db.url(), &[("direct", &direct), ("partner+", &partner)]);
    expect(call(&config, "migrate up"), 0, &[]);
    db.psql("SELECT outbox.enqueue('order', '1', 'placed', to_json(repeat('x', size))) FROM unnest('{9000,9}'::int[]) AS size");
    let limited = config
        .clone()
        .with("relay.on_dead", "continue")
        .with("route.0.destination.1.webhook.max_message_bytes", "4KiB");
    expect(call(&limited, "run --until-idle"), 0, &[]);
    assert_eq!((direct.received().len(), partner.received().len()), (2, 1));
    assert_eq!(db.count("dead_letters").await, 0);
    expect(call(&config, "dead-letters list --outbox partner"), 0, &["rejected"]);

    expect(call(&config, "dead-letters redrive --all --outbox partner"), 0, &["1 will be sent again"]);
    expect(call(&config, "run --until-idle"), 0, &[]);
    assert_eq!((direct.received().len(), partner.received().len()), (2, 2));
    assert_eq!(partner.received()[1].body, direct.received()[0].body);
}
