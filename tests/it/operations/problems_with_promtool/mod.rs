//! Every interface names the same problem, in every kind of deployment and beside a harmless warning. An error pages
//! once, and the problem ends with the repair.

mod alerts;
mod dashboard;
mod deployment;
mod handlers;
mod recording;
mod server;

use outbox_core::{ErrorKind, PublishError};
use outbox_relay::OnDead;
use outbox_relay::problems::Code;
use outbox_testkit::memory::{Hold, Scripted};
use outbox_testkit::services::postgres::Options;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use self::deployment::Kind::{self, Binary, Capture, Consumer, FanOut, Many, One, Queue, Service};
use self::deployment::{Deployment, LOGIN};
use self::recording::{Recording, alert_of};
use crate::fixtures::database::Database;

/// Each failure, the deployments that can have it, and whether their relay stays ready.
const FAILURES: [(Code, &[Kind], bool); 13] = [
    (Code::BrokerUnavailable, &[One, Many, FanOut, Capture, Queue, Binary], false),
    (Code::TopicPaused, &[One, Many, FanOut, Capture, Consumer, Queue, Service, Binary], false),
    (Code::DatabaseError, &[One, Many, FanOut, Capture, Queue, Binary], false),
    (Code::NoRelay, &[One, Many, FanOut, Capture, Consumer, Queue, Service, Binary], false),
    (Code::Stalled, &[One, Many, FanOut, Queue, Service, Binary], true),
    (Code::ScheduledRefused, &[One, Many, Queue, Service, Binary], true),
    (Code::NoRoute, &[One, Many, FanOut, Capture], true),
    (Code::RoutePaused, &[One, Many, FanOut, Capture, Consumer, Queue, Service, Binary], true),
    (Code::Blocked, &[One, Many, FanOut, Capture, Consumer, Queue, Service, Binary], true),
    (Code::DeadLetters, &[One, Many, FanOut, Capture, Consumer, Queue, Service, Binary], true),
    (Code::CaptureHalted, &[Capture], false),
    (Code::CleanupFailing, &[Capture], true),
    (Code::IntakeFailing, &[Consumer, Service, Binary], false),
];

/// `--full` runs every combination. These cover each failure and each deployment.
const REQUIRED: [(Kind, Code); 13] = [
    (One, Code::Stalled),
    (One, Code::NoRoute),
    (Many, Code::DatabaseError),
    (Many, Code::NoRelay),
    (Many, Code::ScheduledRefused),
    (FanOut, Code::TopicPaused),
    (Capture, Code::CaptureHalted),
    (Capture, Code::CleanupFailing),
    (Consumer, Code::DeadLetters),
    (Queue, Code::Blocked),
    (Service, Code::RoutePaused),
    (Binary, Code::BrokerUnavailable),
    (Binary, Code::IntakeFailing),
];

async fn inject(code: Code, deployment: &mut Deployment, hold: &Hold) {
    match code {
        Code::BrokerUnavailable => deployment.broker.set_down(),
        Code::TopicPaused if !matches!(deployment.kind, Consumer | Service) => {
            deployment
                .broker
                .set_script(|_, _| Scripted::Fail(PublishError::new(ErrorKind::Failed, "500").ambiguous()));
        }
        // A consumer deletes an event in its handler's transaction, so the event's type is paused.
        Code::DatabaseError | Code::TopicPaused => deployment.sql("REVOKE DELETE ON events FROM relay").await,
        Code::NoRelay => deployment.stop().await,
        // A scheduled event cannot be moved.
        Code::Stalled if !matches!(deployment.kind, One | Queue) => {
            let overdue = "REVOKE DELETE ON scheduled FROM relay;
                INSERT INTO scheduled (aggregate_type, aggregate_id, event_type, payload, created_at, due_at)
                VALUES ('order', '1', 'placed', json_build_object('order', 1), now() - interval '80 s', now() - interval '80 s')";
            return deployment.sql(overdue).await;
        }
        // The destination never answers.
        Code::Stalled => {
            let hold = hold.clone();
            deployment.broker.set_script(move |_, _| Scripted::Hold(hold.clone(), Box::new(Scripted::Confirm)));
            let old = "INSERT INTO events (aggregate_type, aggregate_id, event_type, payload, created_at)
                       VALUES ('order', '1', 'placed', '{}', now() - interval '60 s')";
            return deployment.sql(old).await;
        }
        Code::ScheduledRefused => {
            let refused = "ALTER TABLE events ADD CONSTRAINT own_rule CHECK (aggregate_id <> 'refused');
                INSERT INTO scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
                VALUES ('order', 'refused', 'placed', json_build_object('order', 1), now())";
            return deployment.sql(refused).await;
        }
        Code::NoRoute => return deployment.enqueue("unrouted").await,
        Code::RoutePaused => drop(deployment.command("routes pause orders --reason maintenance").await),
        Code::Blocked | Code::DeadLetters => deployment.broker.set_script(|_, _| Scripted::fail(ErrorKind::Rejected)),
        // Only the relay can see this cause, because the table matches the mapping again.
        Code::CaptureHalted => {
            let rename = |from, to| format!("ALTER TABLE outboxevent RENAME {from} TO {to}");
            let (away, back) = (rename("aggregateid", "other"), rename("other", "aggregateid"));
            return deployment.sql(&format!("{away}; INSERT INTO outboxevent DEFAULT VALUES; {back}")).await;
        }
        Code::CleanupFailing => {
            let child = "CREATE TABLE public.child (id uuid REFERENCES outboxevent); \
                         WITH row AS (INSERT INTO outboxevent DEFAULT VALUES RETURNING id) INSERT INTO child TABLE row";
            return deployment.sql(child).await;
        }
        Code::IntakeFailing => return deployment.set_source_down(true),
        _ => unreachable!(),
    }
    deployment.enqueue("order").await;
}

async fn repair(code: Code, deployment: &mut Deployment) {
    deployment.broker.set_up();
    deployment.broker.set_script(|_, _| Scripted::Confirm);
    deployment.set_source_down(false);
    match code {
        Code::DatabaseError | Code::TopicPaused => deployment.sql("GRANT DELETE ON events TO relay").await,
        Code::NoRelay => deployment.start().await,
        Code::Stalled => deployment.sql("GRANT DELETE ON scheduled TO relay").await,
        Code::ScheduledRefused => deployment.sql("ALTER TABLE events DROP CONSTRAINT own_rule").await,
        Code::NoRoute => deployment.sql("DELETE FROM events").await,
        Code::RoutePaused => drop(deployment.command("routes resume orders").await),
        Code::Blocked => drop(deployment.command("blocked retry --all").await),
        Code::DeadLetters => drop(deployment.command("dead-letters redrive --all").await),
        Code::CaptureHalted => deployment.remap("aggregateid", "other").await,
        // The clean-up locks the tables in this order, so the two cannot deadlock.
        Code::CleanupFailing => deployment.sql("LOCK outboxevent; DROP TABLE child").await,
        _ => {}
    }
}

fn expected_alert(code: Code, kind: Kind) -> Option<&'static str> {
    let names_the_outbox = kind == Many && matches!(code, Code::DatabaseError | Code::Stalled);
    if names_the_outbox { Some("OutboxFailing") } else { alert_of(code) }
}

/// The failures run concurrently, each in its own database, because the gauge follows a sample that is 15 s apart.
async fn interfaces_agree(is_selected: impl Fn(Kind, Code) -> bool) {
    let options = Options::default().with_setting("wal_level", "logical").with_setting("max_connections", "300");
    let options = options.with_setting("max_wal_senders", "40").with_setting("max_replication_slots", "40");
    let mut db = Database::own_with(options).await;
    db.psql(LOGIN);
    let mut cases = Vec::new();
    let failures =
        FAILURES.into_iter().flat_map(|(code, kinds, is_ready)| kinds.iter().map(move |kind| (*kind, code, is_ready)));
    for (kind, code, is_ready) in failures.filter(|(kind, code, _)| is_selected(*kind, *code)) {
        // The outage of a queued destination or a handler must not stop a deploy.
        let is_ready = is_ready || kind == Queue && code != Code::DatabaseError;
        let is_ready = is_ready || matches!(kind, Consumer | Service) && code == Code::TopicPaused;
        let name = format!("{kind:?}_{}", code.as_str()).to_lowercase();
        db.psql(&format!("CREATE DATABASE {name}"));
        let on_dead = if code == Code::DeadLetters { OnDead::Continue } else { OnDead::default() };
        let deployment = Box::pin(Deployment::new(kind, db.server().url_of(&name), &name, on_dead)).await;
        // Each case has a thread, because rendering and searching pages would delay the others. It starts at once, so
        // that the relays do not all connect at the same time.
        cases.push(spawn_blocking(move || {
            Handle::current().block_on(Box::pin(fail_and_repair(&name, deployment, code, is_ready)))
        }));
    }
    for result in futures_util::future::join_all(cases).await {
        result.unwrap();
    }
}

async fn fail_and_repair(name: &str, mut deployment: Deployment, code: Code, is_ready: bool) {
    deployment.start().await;
    deployment.enqueue("order").await;
    deployment.await_delivery().await;
    let (hold, mut recording) = (Hold::new(), Recording::default());
    recording.add(deployment.scrape().await);
    recording.failure_begins();
    if code != Code::RoutePaused {
        deployment.warn_elsewhere().await;
    }
    Box::pin(inject(code, &mut deployment, &hold)).await;
    recording.during(async || deployment.scrape().await, Box::pin(deployment.expect(Some(code), is_ready))).await;
    if let Some(alert) = expected_alert(code, deployment.kind) {
        recording.add(deployment.scrape_with(code).await);
        recording.complete(async || deployment.scrape().await).await;
        recording.assert_pages(name, &[alert]).await;
    }
    hold.release();
    deployment.end_warning().await;
    Box::pin(repair(code, &mut deployment)).await;
    deployment.expect(None, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn selected_failures_of_embedded_relays() {
    Box::pin(interfaces_agree(|kind, code| kind != Binary && REQUIRED.contains(&(kind, code)))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn selected_failures_of_the_binary_on_nats() {
    Box::pin(interfaces_agree(|kind, code| kind == Binary && REQUIRED.contains(&(kind, code)))).await;
}

macro_rules! on_kinds {
    ($($test:ident: $kind:ident),*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "runs with --full"]
        async fn $test() {
            Box::pin(interfaces_agree(|kind, code| kind == $kind && !REQUIRED.contains(&(kind, code)))).await;
        }
    )*};
}

on_kinds!(one_outbox: One, many_outboxes: Many, fan_out: FanOut, capture: Capture, consumer: Consumer);
on_kinds!(queue: Queue, service: Service, binary_on_nats: Binary);
