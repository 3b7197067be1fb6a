//! Counts the events that a consumer has received from any producer.
//!
//! `--since` and `--before` select events by when they were published, but the inbox records when they were received,
//! which can be up to `--grace` later. So the count covers a shorter period, whose events were all published within the
//! selected one:
//!
//! ```text
//! start = min(--since + grace, now)
//! end   = min(--before, now - grace)
//! ```
//!
//! If the start is after the end, the period is empty.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::consumer::Consumer;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::{AdminService, Filter};
use crate::cli::settings::Outbox;

/// The target of this module's logs. Users can filter by it, so it does not follow the module's path.
const LOG_TARGET: &str = "outbox_relay::cli::commands::verify";

/// The number of events that the consumer received in the receiving period.
pub(super) struct Received {
    pub(super) period: Range<SystemTime>,
    pub(super) event_count: u64,
}

impl Received {
    /// An empty period. The comparisons count no events in it either, so none is reported as not compared.
    const NOTHING: Self = Self { period: UNIX_EPOCH..UNIX_EPOCH, event_count: 0 };

    /// Counts the events, or else logs the error and returns an empty period.
    ///
    /// The comparisons can do without the count. If the consumer cannot be read at all, each of them reports that.
    pub(super) async fn count_or_warn(consumer: &Outbox, filter: &Filter, grace: Duration) -> Self {
        // `Box::pin` keeps the large future off the stack.
        match Box::pin(Self::count(consumer, filter, grace)).await {
            Ok(received) => received,
            Err(error) => {
                let reason = one_line(&error.message());
                tracing::warn!(target: LOG_TARGET, "cannot count the inbox's events from other producers: {reason}");
                Self::NOTHING
            }
        }
    }

    async fn count(outbox: &Outbox, filter: &Filter, grace: Duration) -> Result<Self, CommandError> {
        let mut consumer = Consumer::open(outbox).await?;
        let period = receiving_period(&mut consumer.admin, filter, grace).await?;
        let event_count = consumer.count_received(&period).await?;
        Ok(Self { period, event_count })
    }
}

async fn receiving_period(
    consumer_admin: &mut AdminService,
    filter: &Filter,
    grace: Duration,
) -> Result<Range<SystemTime>, CommandError> {
    // Resolve ages such as `2h` to times, by the consumer's database clock.
    let only_period = Filter { since: filter.since.clone(), before: filter.before.clone(), ..Filter::default() };
    let resolved = consumer_admin.resolve_filter(only_period).await?;
    let now = consumer_admin.now().await?;

    let since = resolved.since.unwrap_or(UNIX_EPOCH);
    let start = match since.checked_add(grace) {
        Some(start) => start.min(now),
        None => now,
    };

    let grace_ago = now.checked_sub(grace).unwrap_or(UNIX_EPOCH);
    let end = match resolved.before {
        Some(before) => before.min(grace_ago),
        None => grace_ago,
    };
    Ok(start..end)
}
