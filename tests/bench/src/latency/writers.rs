//! The producers: connections that commit events on a schedule, without waiting for earlier events to be delivered.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::try_join_all;
use sqlx::{Connection as _, PgConnection};
use tokio::time::{Instant, sleep_until};

use super::broker::Broker;
use super::timeline::{Timeline, payload};
use crate::Outcome;

/// The size of a typical service's connection pool.
const CONNECTIONS: usize = 8;

const INSERT: &str = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                      VALUES ('order', $1, 'placed', $2::json)";

pub(super) struct Writers<'a, B> {
    connections: Vec<PgConnection>,
    timeline: &'a Timeline,
    /// Set for the baseline, in which the producer publishes directly after each commit.
    direct: Option<&'a B>,
}

impl<'a, B: Broker> Writers<'a, B> {
    pub(super) async fn connect(url: &str, timeline: &'a Timeline, direct: Option<&'a B>) -> Outcome<Self> {
        let connections = try_join_all((0..CONNECTIONS).map(|_| PgConnection::connect(url))).await?;
        Ok(Self { connections, timeline, direct })
    }

    /// Commits the events with the given numbers at `rate` events per second.
    pub(super) async fn write(&mut self, numbers: Range<usize>, rate: i64) -> Outcome {
        let (timeline, direct, started) = (self.timeline, self.direct, Instant::now());
        let writers = self.connections.iter_mut().enumerate().map(|(writer, connection)| {
            let numbers = numbers.clone();
            async move {
                for index in (writer..numbers.len()).step_by(CONNECTIONS) {
                    sleep_until(due(started, index, rate)).await;
                    let number = numbers.start + index;
                    timeline.record_start(number);
                    let mut transaction = connection.begin().await?;
                    let insert = sqlx::query(INSERT).bind(number.to_string()).bind(payload(number));
                    insert.execute(&mut *transaction).await?;
                    transaction.commit().await?;
                    timeline.record_commit(number);
                    if let Some(broker) = direct {
                        broker.publish(payload(number)).await?;
                    }
                }
                Outcome::Ok(())
            }
        });
        try_join_all(writers).await?;
        Ok(())
    }
}

/// Returns when to commit event `index`: at a random point in its slot of `1 / rate` seconds, so that commits do not
/// synchronize with any timer.
fn due(started: Instant, index: usize, rate: i64) -> Instant {
    // Both values are far below 2^53, so the casts are exact.
    #[allow(clippy::cast_precision_loss)]
    let (index, rate) = (index as f64, rate as f64);
    started + Duration::from_secs_f64((index + fastrand::f64()) / rate)
}
