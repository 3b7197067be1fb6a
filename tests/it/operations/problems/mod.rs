//! Every interface names the same problem, in every kind of deployment and beside a harmless warning. An error pages
//! once, and the problem ends with the repair.

mod alerts;
mod deployment;
mod recording;

use outbox_core::{ErrorKind, PublishError};
use outbox_relay::OnDead;
use outbox_relay::problems::Code;
use outbox_testkit::memory::{Hold, Scripted};
use outbox_testkit::services::postgres::Options;

use self::deployment::Kind::{self, Capture, Consumer, FanOut, Many, One};
use self::deployment::{Deployment, LOGIN};
use self::recording::{Recording, alert_of};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::is_full;

/// Each failure, the deployments that can have it, and whether their relay stays ready.
const FAILURES: [(Code, &[Kind], bool); 12] = [
    (Code::BrokerUnavailable, &[One, Many, FanOut, Capture], false),
    (Code::TopicPaused, &[One, Many, FanOut, Capture, Consumer], false),
    (Code::DatabaseError, &[One, Many, FanOut, Capture], false),
    (Code::NoRelay, &[One, Many, FanOut, Capture, Consumer], false),
    (Code::Stalled, &[One, Many, FanOut], true),
    (Code::NoRoute, &[One, Many, FanOut, Capture], true),
    (Code::RoutePaused, &[One, Many, FanOut, Capture, Consumer], true),
    (Code::Blocked, &[One, Many, FanOut, Capture, Consumer], true),
    (Code::DeadLetters, &[One, Many, FanOut, Capture, Consumer], true),
    (Code::CaptureHalted, &[Capture], false),
    (Code::CleanupFailing, &[Capture], true),
    (Code::IntakeFailing, &[Consumer], false),
];

/// `--full` runs every combination. Otherwise one outbox has all of its failures, and the other deployments have those
/// that they detect or report differently.
fn is_selected(code: Code, kind: Kind) -> bool {
    let is_distinct = match kind {
        One => true,
        Many => matches!(code, Code::DatabaseError | Code::NoRelay | Code::Stalled),
        FanOut => matches!(code, Code::BrokerUnavailable | Code::TopicPaused),
        Capture => matches!(code, Code::CaptureHalted | Code::CleanupFailing),
        Consumer => matches!(code, Code::TopicPaused | Code::DeadLetters | Code::IntakeFailing),
    };
    is_distinct || is_full()
}

async fn inject(code: Code, deployment: &mut Deployment, hold: &Hold) {
    match code {
        Code::BrokerUnavailable => deployment.broker.set_down(),
        Code::TopicPaused if deployment.kind != Consumer => {
            deployment
                .broker
                .set_script(|_, _| Scripted::Fail(PublishError::new(ErrorKind::Failed, "500").ambiguous()));
        }
        // A consumer deletes an event in its handler's transaction, so the event's type is paused.
        Code::DatabaseError | Code::TopicPaused => deployment.sql("REVOKE DELETE ON events FROM relay").await,
        Code::NoRelay => deployment.stop().await,
        // A scheduled event cannot be moved.
        Code::Stalled if deployment.kind != One => {
            let overdue = "REVOKE DELETE ON scheduled FROM relay;
                INSERT INTO scheduled (aggregate_type, aggregate_id, event_type, payload, created_at, due_at)
                VALUES ('order', '1', 'placed', '{}', now() - interval '80 s', now() - interval '80 s')";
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
        Code::IntakeFailing => return deployment.queue.set_down(true),
        _ => unreachable!(),
    }
    deployment.enqueue("order").await;
}

async fn repair(code: Code, deployment: &mut Deployment) {
    deployment.broker.set_up();
    deployment.broker.set_script(|_, _| Scripted::Confirm);
    deployment.queue.set_down(false);
    match code {
        Code::DatabaseError | Code::TopicPaused => deployment.sql("GRANT DELETE ON events TO relay").await,
        Code::NoRelay => deployment.start(),
        Code::Stalled => deployment.sql("GRANT DELETE ON scheduled TO relay").await,
        Code::NoRoute => deployment.sql("DELETE FROM events").await,
        Code::RoutePaused => drop(deployment.command("routes resume orders").await),
        Code::Blocked => drop(deployment.command("blocked retry --all").await),
        Code::DeadLetters => drop(deployment.command("dead-letters redrive --all").await),
        Code::CaptureHalted => deployment.remap("aggregateid", "other").await,
        Code::CleanupFailing => deployment.sql("DROP TABLE child").await,
        _ => {}
    }
}

fn expected_alert(code: Code, kind: Kind) -> Option<&'static str> {
    let names_the_outbox = kind == Many && matches!(code, Code::DatabaseError | Code::Stalled);
    if names_the_outbox { Some("OutboxFailing") } else { alert_of(code) }
}

/// The failures run concurrently, each in its own database, because the gauge follows a sample that is 15 s apart.
async fn interfaces_agree(kind: Kind) {
    let options = Options::default().with_setting("wal_level", "logical").with_setting("max_connections", "300");
    let options = options.with_setting("max_wal_senders", "40").with_setting("max_replication_slots", "40");
    let mut db = Database::own_with(options).await;
    db.psql(LOGIN);
    let mut cases = Vec::new();
    let failures = FAILURES.into_iter().filter(|(code, kinds, _)| kinds.contains(&kind) && is_selected(*code, kind));
    for (code, _, is_ready) in failures {
        let name = code.as_str();
        db.psql(&format!("CREATE DATABASE {name}"));
        let on_dead = if code == Code::Blocked { OnDead::Block } else { OnDead::default() };
        let mut deployment = Box::pin(Deployment::new(kind, db.server().url_of(name), name, on_dead)).await;
        cases.push(Box::pin(async move {
            deployment.start();
            deployment.enqueue("order").await;
            deployment.await_delivery().await;
            let (hold, mut recording) = (Hold::new(), Recording::default());
            recording.add(deployment.scrape().await);
            recording.failure_begins();
            if code != Code::RoutePaused {
                deployment.warn_elsewhere().await;
            }
            inject(code, &mut deployment, &hold).await;
            recording.during(async || deployment.scrape().await, deployment.expect(Some(code), is_ready)).await;
            if let Some(alert) = expected_alert(code, kind) {
                recording.complete(async || deployment.scrape().await).await;
                recording.assert_pages(name, &[alert]);
            }
            hold.release();
            deployment.end_warning().await;
            repair(code, &mut deployment).await;
            deployment.expect(None, true).await;
        }));
    }
    futures_util::future::join_all(cases).await;
}

macro_rules! on_kinds {
    ($($test:ident: $kind:ident),*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() {
            Box::pin(interfaces_agree($kind)).await;
        }
    )*};
}

on_kinds!(one_outbox: One, many_outboxes: Many, fan_out: FanOut, capture: Capture, consumer: Consumer);
