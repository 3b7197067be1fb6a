//! Finds out when a running service has no work left, or cannot finish it. `Service::run_until_idle` races the three
//! functions here.
//!
//! An event moves from a relay's outbox to a broker, from there into a consumer's local queue, and then to a handler.
//! The handler may write new events to a relay's outbox.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use outbox_pg::status;
use tokio::time::sleep;

use super::error::ServiceError;
use super::health::{Member, ServiceHealth};
use crate::problems::Code;
use crate::{Became, HandlerError, Observed, Observer};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The problems that hold back events for as long as they last.
const OBSTACLES: [Code; 13] = [
    Code::BrokerUnavailable,
    Code::DatabaseError,
    Code::TopicPaused,
    Code::CaptureHalted,
    Code::IntakeFailing,
    Code::QueueStuck,
    Code::Stalled,
    Code::Blocked,
    Code::ScheduledRefused,
    Code::RoutePaused,
    Code::CutoverDraining,
    Code::NoRoute,
    Code::Standby,
];

/// Completes when no subscription and no outbox has an event.
///
/// These places cannot all be read at one moment. An event could therefore escape notice by moving from a place that
/// has yet to be read to one that was already read. Two things prevent that:
///
/// - When an event is published or received, a counter rises before the event leaves its old place. If the counters are
///   the same before and after the reads, no event has moved that way.
/// - A handler's work is counted only after its commit, which may also have written new events. The consumers' queues
///   are therefore read before the relays' outboxes: if the handled event is already gone, its new events are visible.
pub(super) async fn until_idle(health: &ServiceHealth) -> Result<(), ServiceError> {
    // Put the consumers first, as explained above. `false` sorts before `true`.
    let mut members: Vec<&Member> = health.members().iter().collect();
    members.sort_by_key(|member| !member.is_consumer());

    let mut connections = Vec::new();
    for member in &members {
        let connection = member.database.connect().await.map_err(|error| unreadable(member, error))?;
        connections.push(connection);
    }

    loop {
        let moved_before = moved_events(&members);

        #[cfg(feature = "source")]
        until_subscriptions_drained(&members).await;

        let mut has_work = false;
        for (member, connection) in members.iter().zip(&mut connections) {
            let schema = &member.database.schema;
            has_work |= status::has_work(connection, schema).await.map_err(|error| unreadable(member, error))?;
        }

        if !has_work && moved_events(&members) == moved_before {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Completes once every consumer has found its subscriptions empty.
#[cfg(feature = "source")]
async fn until_subscriptions_drained(members: &[&Member]) {
    let intakes = members.iter().filter_map(|member| member.source_health.as_ref());
    futures_util::future::join_all(intakes.map(|intake| intake.drained())).await;
}

/// Counts the events that have been published or received so far.
fn moved_events(members: &[&Member]) -> u64 {
    let mut count = 0;

    for route in members.iter().flat_map(|member| member.health.relay().routes()) {
        count += route.counters.published.load(Relaxed);
    }

    #[cfg(feature = "source")]
    for intake in members.iter().filter_map(|member| member.source_health.as_ref()) {
        count += intake.received();
    }

    count
}

fn unreadable(member: &Member, error: impl Into<HandlerError>) -> ServiceError {
    let context = format!("cannot read outbox `{}`; if it does not exist, call `Service::migrate`", member.name);
    ServiceError::caused(context, error)
}

/// Completes when the service has a problem that holds back events.
pub(super) async fn first_obstacle(health: &ServiceHealth) -> ServiceError {
    loop {
        sleep(POLL_INTERVAL).await;

        if let Some(problem) = health.problems().into_iter().find(|problem| OBSTACLES.contains(&problem.code)) {
            return ServiceError::new(problem.to_string());
        }
    }
}

/// Describes the next failed attempt, or returns `None` once the service has stopped. Cancel safe.
pub(super) async fn next_failure(observer: &mut Observer) -> Option<String> {
    loop {
        let Observed { route, event_type, aggregate_type, aggregate_id, became, .. } = observer.next().await?;
        if let Became::Retrying(failure) | Became::Blocked(failure) | Became::Dead(failure) = became {
            return Some(format!("{route}: {event_type} of {aggregate_type} {aggregate_id}: {}", failure.error));
        }
    }
}
