//! Looks for a reason why events that should have reached a consumer by now may still not be lost.

use std::time::Duration;

use super::consumer::Consumer;
use super::producer::Producer;
use super::tally::{Bounds, Tally};
use crate::admin::failure::CommandError;
use crate::cli::settings::for_admin;

/// Returns a reason why the overdue events may not be lost, if there is one.
pub(super) async fn find_doubt(
    producer: &mut Producer<'_>,
    consumer: &mut Consumer<'_>,
    tally: &Tally,
    bounds: Bounds,
    grace: Duration,
) -> Result<Option<String>, CommandError> {
    if tally.overdue == 0 {
        return Ok(None);
    }

    if let Some(delay) = find_delay(producer, consumer, bounds, grace).await? {
        return Ok(Some(format!("{delay}, so these events may still arrive")));
    }

    if let Some(other) = consumer.find_predecessor(&tally.overdue_events).await? {
        return Ok(Some(format!(
            "the stopped consumer in schema {other} has received some of these events; if it is this one under \
             another name, sending them again repeats their effects; otherwise start or remove it"
        )));
    }

    // A consumer's mapping can give events new IDs. They have then arrived, but cannot be found in the inbox.
    let has_any_arrived = tally.arrived > 0;
    if !consumer.may_change_ids(has_any_arrived) {
        return Ok(None);
    }

    // If some IDs have arrived unchanged, the suspect is a mapping that is configured to replace them. If none has,
    // the user can rule a mapping out by widening the comparison to an event that is known to have arrived.
    let doubt = if has_any_arrived {
        "a mapping with `always` may have changed these event IDs"
    } else {
        "the inbox has none of these IDs, so a mapping may change them; if not, include an event that has arrived"
    };
    Ok(Some(doubt.to_owned()))
}

/// Returns why events may still be waiting: at the broker, or in the queue that the producer keeps for a
/// destination with `queue = true`. If both apply, it names the queue.
async fn find_delay(
    producer: &mut Producer<'_>,
    consumer: &Consumer<'_>,
    bounds: Bounds,
    grace: Duration,
) -> Result<Option<String>, CommandError> {
    // Events that are younger than the grace period may still be at the broker, so that much lag is normal.
    let normal_lag = producer.count_since(bounds.overdue_before).await?;
    let delay_at_broker = consumer.subscriptions.why_behind(normal_lag);

    let mut delay_in_queue = None;
    for queue in producer.queues_to_brokers() {
        let oldest_age = for_admin::admin_for_operator(&queue).read_counts().await?.pending.oldest_age;
        if oldest_age.is_some_and(|age| age > grace) {
            delay_in_queue = Some(format!("events wait in the queue of `{}`", queue.name));
        }
    }
    Ok(delay_in_queue.or(delay_at_broker))
}
