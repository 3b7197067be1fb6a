//! Waits while another subscriber pulls from the consumer.
//!
//! Concurrent pulls are safe, but each subscriber would have to read the others' messages again.

use std::time::Duration;

use outbox_core::SubscribeError;
use tokio::time::{Instant, sleep};

use super::api::Api;
use super::durable;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of polls in one call, which therefore takes a second.
const POLLS: u32 = 4;

/// An active subscriber that neither pulls nor acknowledges for this long is replaced.
const SILENCE: Duration = Duration::from_millis(700);

pub(super) struct Standby {
    /// The consumer's counters at the last poll.
    seen: Option<Counters>,
    /// When the other subscriber was last seen to be active.
    active_at: Instant,
}

impl Standby {
    pub(super) fn new() -> Self {
        Self { seen: None, active_at: Instant::now() }
    }

    /// Polls the consumer for up to a second, to find out whether the other subscriber has stopped.
    pub(super) async fn watch_competitor(&mut self, api: &Api<'_>) -> Result<Competitor, SubscribeError> {
        for _ in 0..POLLS {
            sleep(POLL_INTERVAL).await;
            let info = durable::ensure(api).await?;

            let counters =
                Counters { delivered: info.delivered.consumer_seq, acknowledged: info.ack_floor.consumer_seq };
            let has_moved = self.seen.is_some_and(|before| before != counters);
            self.seen = Some(counters);

            if has_moved || info.num_waiting > 0 {
                self.active_at = Instant::now();
            } else if self.active_at.elapsed() >= SILENCE {
                return Ok(Competitor::Silent);
            }
        }
        Ok(Competitor::Active)
    }
}

/// The state of the other subscriber.
pub(super) enum Competitor {
    Active,
    /// It has neither pulled nor acknowledged for [`SILENCE`], so this subscriber must take over.
    Silent,
}

/// The numbers of a consumer's deliveries, and of those that have been acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Counters {
    delivered: u64,
    acknowledged: u64,
}
