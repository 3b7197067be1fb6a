//! The servers that all contestants share, and the steps of one measurement.

use std::cell::Cell;
use std::time::Duration;

use outbox_services::kafka::Kafka;
use outbox_services::postgres::Postgres;
use tokio::task::block_in_place;

use super::database::Database;
use super::publisher::Publisher;
use super::topic::Topic;
use super::usage::Processes;
use super::verify::verify;
use super::{drain, latency};
use crate::Outcome;
use crate::backlog::Backlog;
use crate::delay::DelayProxy;
use crate::report::Figures;
use crate::servers::{Servers, postgres_options};
use crate::settings::Settings;

const ROUND_TRIP: Duration = Duration::from_millis(10);

/// The conditions of one measurement.
#[derive(Debug, Clone, Copy)]
pub(super) struct Workload {
    aggregates: i64,
    has_round_trip: bool,
    is_steady: bool,
}

impl Workload {
    /// All events are committed before the publisher starts.
    pub(super) const fn backlog(aggregates: i64) -> Self {
        Self { aggregates, has_round_trip: false, is_steady: false }
    }

    /// Events are committed at a constant rate while the publisher runs.
    pub(super) const fn steady(aggregates: i64) -> Self {
        Self { aggregates, has_round_trip: false, is_steady: true }
    }

    /// The publisher reaches the broker through the delay proxy.
    pub(super) const fn with_round_trip(self) -> Self {
        Self { has_round_trip: true, ..self }
    }
}

pub(super) struct Testbed<'a> {
    /// The number of events in a backlog.
    pub(super) events: i64,
    /// The payload size in bytes.
    pub(super) payload: usize,
    quick: bool,
    postgres: Postgres,
    broker: &'a Kafka,
    proxy: DelayProxy,
    measurements: Cell<u32>,
}

impl<'a> Testbed<'a> {
    pub(super) async fn start(settings: &Settings, servers: &'a Servers) -> Outcome<Self> {
        // Large WAL size limits prevent checkpoints during a measurement. Dropping each measurement's database forces a
        // checkpoint between them.
        let options = postgres_options()?
            .with_setting("wal_level", "logical")
            .with_setting("min_wal_size", "1GB")
            .with_setting("max_wal_size", "4GB");
        let broker = servers.kafka()?;
        let proxy = DelayProxy::start_for_kafka(&broker.address(), ROUND_TRIP).await?;
        Ok(Self {
            events: settings.events(160_000),
            payload: settings.payload(300),
            quick: settings.quick,
            postgres: block_in_place(|| Postgres::start(options))?,
            broker,
            proxy,
            measurements: Cell::new(0),
        })
    }

    pub(super) fn postgres_url(&self) -> String {
        self.postgres.url()
    }

    /// Runs a workload in a new database and topic, verifies the topic and deletes both. `window` is the time limit for
    /// publishing a backlog.
    pub(super) async fn measure(
        &self,
        publisher: Publisher<'_>,
        workload: Workload,
        window: Duration,
    ) -> Outcome<Figures> {
        // The database name is also the aggregate type, from which Debezium and the relay derive the topic. It has no
        // punctuation, because the relay would escape that in the topic.
        let name = format!("bench{}", self.measurements.replace(self.measurements.get() + 1));
        let count = if workload.is_steady { i64::try_from(latency::events(self.quick).end)? } else { self.events };
        let events = Backlog { events: count, aggregates: workload.aggregates, payload: self.payload };
        let brokers = if workload.has_round_trip { self.proxy.address().to_string() } else { self.broker.address() };

        let topic = Box::pin(Topic::create(self.broker, format!("outbox.event.{name}"))).await?;
        let mut database = Database::create(&self.postgres, name, publisher.table(), events).await?;
        Box::pin(publisher.prepare(&mut database, &brokers)).await?;
        if !workload.is_steady {
            database.write_backlog().await?;
        }

        let running = publisher.start(&database, &brokers, workload.is_steady).await?;
        let processes = Processes {
            publisher: running.process(),
            postgres: self.postgres.process(),
            broker: self.broker.process(),
        };
        let measured = if workload.is_steady {
            Box::pin(latency::measure(&mut database, &topic, &processes, latency::events(self.quick))).await
        } else {
            Box::pin(drain::measure(&topic, &processes, count, window, self.quick)).await
        };
        let (mut figures, delivered) = measured.map_err(|error| format!("{error}\n{}", running.log()))?;
        figures.extend(running.spills().await?);
        running.stop().await?;

        Box::pin(verify(&topic, events, delivered)).await?;
        database.remove(&self.postgres).await?;
        topic.delete().await;
        Ok(figures)
    }
}
