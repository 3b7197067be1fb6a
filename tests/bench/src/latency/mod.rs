//! End-to-end latency from producer to consumer through the relay binary, and the relay's CPU and memory use.

mod broker;
pub(crate) mod timeline;
mod writers;

use std::sync::Arc;

use outbox_pg::{SchemaName, migrate};

use self::broker::{Broker, Nats, RabbitMq};
use self::timeline::Timeline;
use self::writers::Writers;
use crate::Outcome;
use crate::backlog::{check_empty, reset_database};
use crate::relay_process::{CpuUtilization, RelayProcess};
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

pub(crate) const P50: Measure = Measure::new("p50_ms", "p50, ms");
pub(crate) const P99: Measure = Measure::new("p99_ms", "p99, ms");
const MAX: Measure = Measure::new("max_ms", "max, ms");
const COMMIT: Measure = Measure::new("transaction_p50_ms", "transaction p50, ms");
const CPU_RELAY: Measure = Measure::new("relay_percent_of_a_core", "relay, % of a core");
const CPU_POSTGRES: Measure = Measure::new("postgres_percent_of_a_core", "PostgreSQL, % of a core");
const MEMORY: Measure = Measure::new("relay_resident_mb", "relay memory, MB");

/// The duration of the measurement at each rate.
const SECONDS: i64 = 10;

/// The number of unmeasured events at the start. They open the relay's broker connection and prepare the producers'
/// statements.
const WARM_UP: usize = 50;

const ABOUT: &str = "\
Eight producer connections insert one event per transaction at irregular intervals.
Latency is measured from just before the transaction begins until a consumer receives the message.
The relay runs as a separate process with default settings. PostgreSQL, the durable classic queue and the stream all
persist to disk.
The baseline publishes directly after each commit, which is the shortest path but loses events if the producer crashes.";

const CONTESTANTS: [Contestant; 8] = [
    Contestant::new("rabbitmq_50", "through the relay to RabbitMQ, 50 events/s").against(&["rabbitmq_direct_50"]),
    Contestant::new("rabbitmq_direct_50", "direct publish with lapin, 50 events/s"),
    Contestant::new("rabbitmq_500", "through the relay, 500 events/s").against(&["rabbitmq_direct_50"]),
    Contestant::new("rabbitmq_2000", "through the relay, 2,000 events/s").against(&["rabbitmq_direct_50"]),
    Contestant::new("nats_50", "through the relay to NATS JetStream, 50 events/s").against(&["nats_direct_50"]),
    Contestant::new("nats_direct_50", "direct publish with async-nats, 50 events/s"),
    Contestant::new("nats_500", "through the relay, 500 events/s").against(&["nats_direct_50"]),
    Contestant::new("nats_2000", "through the relay, 2,000 events/s").against(&["nats_direct_50"]),
];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("End-to-end latency", ABOUT);
    let url = servers.postgres()?;
    report.record_setting("seconds", SECONDS);
    record_postgres_version(&mut report, &url).await?;
    let run_one = async |name: &'static str| {
        let rate: i64 = name.rsplit('_').next().unwrap_or_default().parse()?;
        let measurement =
            Measurement { servers, rate, events: usize::try_from(settings.events(rate * SECONDS))?, url: &url };
        let is_direct = name.contains("_direct_");
        if name.starts_with("rabbitmq") {
            measurement.run(RabbitMq::create(servers.rabbitmq()?).await?, is_direct).await
        } else {
            measurement.run(Nats::create(servers.nats()?).await?, is_direct).await
        }
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

struct Measurement<'a> {
    servers: &'a Servers,
    url: &'a str,
    /// The rate at which events are committed, in events per second.
    rate: i64,
    events: usize,
}

impl Measurement<'_> {
    async fn run(&self, mut broker: impl Broker, is_direct: bool) -> Outcome<Figures> {
        let mut connection = reset_database(self.url).await?;
        migrate::up(&mut connection, &SchemaName::default()).await?;
        let timeline = Arc::new(Timeline::new(WARM_UP + self.events));
        broker.consume(Arc::clone(&timeline)).await?;
        let relay = if is_direct { None } else { Some(RelayProcess::start(self.url, &broker.route())?) };
        let direct = is_direct.then_some(&broker);
        let mut writers = Writers::connect(self.url, &timeline, direct).await?;
        writers.write(0..WARM_UP, self.rate).await?;
        timeline.wait_for_arrivals(0..WARM_UP).await?;

        let postgres = self.servers.postgres_process().1;
        let processes = [(CPU_RELAY, relay.as_ref().map(RelayProcess::identity)), (CPU_POSTGRES, postgres)];
        let cpu = CpuUtilization::start(processes);
        let measured = WARM_UP..WARM_UP + self.events;
        writers.write(measured.clone(), self.rate).await?;
        timeline.wait_for_arrivals(measured.clone()).await?;
        let cpu = cpu.stop();

        let [p50, p99, max] = timeline.latency_percentiles(measured.clone());
        let [commit, ..] = timeline.transaction_percentiles(measured);
        let mut figures = vec![(P50, p50), (P99, p99), (MAX, max), (COMMIT, commit)];
        figures.extend(cpu);
        if let Some(relay) = relay {
            figures.push((MEMORY, relay.resident_megabytes()?));
            relay.stop()?;
            check_empty(&mut connection).await?;
        }
        broker.finish(i64::try_from(timeline.len())?).await?;
        Ok(figures)
    }
}
