//! Redis Streams throughput, with 10,000 aggregates and with one.

use std::sync::Arc;

use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_fixtures::redis::{client, command};
use outbox_redis::redis::Pipeline;
use outbox_redis::redis::aio::MultiplexedConnection;
use outbox_redis::{RedisConfig, RedisPublisher};
use outbox_services::process::Identity;
use outbox_services::redis::{Binary, Redis};

use super::{ABOUT, Destination, PIPELINED, Sender, check_count, measure_run, pipeline};
use crate::Outcome;
use crate::backlog::Backlog;
use crate::relay::Drain;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The stream's key.
const NAME: &str = "bench";

/// The baseline splits its window into this many pipelines, so that it builds one while the server runs another.
const PIPELINES: usize = 2;

const DETAILS: &str = "\
The relay deduplicates by event ID, which the baseline does not.
The server is Valkey, and syncs its append-only file before each reply.";

const CONTESTANTS: [Contestant; 4] = [
    Contestant::new("relay_10000", "this relay, 10,000 aggregates").against(&["client_10000"]),
    Contestant::new("client_10000", "redis-rs alone, pipelined `XADD`, 10,000 aggregates"),
    Contestant::new("relay_1", "this relay, one aggregate").against(&["client_1"]),
    Contestant::new("client_1", "redis-rs alone, pipelined `XADD`, one aggregate"),
];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Redis Streams", format!("{ABOUT}\n{DETAILS}"));
    let server = servers.redis()?;
    report.record_setting("Valkey", Binary::find()?.version);
    let backlog = Backlog { events: settings.events(100_000), aggregates: 10_000, payload: settings.payload(300) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    // The number of aggregates varies by contestant.
    report.settings.retain(|(name, _)| *name != "aggregates");
    let run_one = async |name: &'static str| {
        let (sender, aggregates) = name.split_once('_').ok_or("unknown contestant")?;
        let sender = if sender == "relay" { Sender::Relay } else { Sender::Client(PIPELINED) };
        let drain = Drain { backlog: Backlog { aggregates: aggregates.parse()?, ..backlog }, ..drain };
        measure_run(Stream::connect(server).await, sender, &drain).await
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

/// A stream on the benchmark's own server. The first entry creates it.
struct Stream {
    url: String,
    connection: MultiplexedConnection,
    broker: Option<Identity>,
}

impl Stream {
    async fn connect(server: &Redis) -> Self {
        let url = server.url();
        Self { connection: client(&url).await, url, broker: server.process() }
    }
}

impl Destination for Stream {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        Ok(Arc::new(RedisPublisher::connect(RedisConfig::new(&self.url, NAME))?))
    }

    fn broker(&self) -> Option<Identity> {
        self.broker.clone()
    }

    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome {
        let send = |events: &[Envelope]| {
            let (commands, mut connection) = (commands(events), self.connection.clone());
            async move { Ok(commands.exec_async(&mut connection).await?) }
        };
        pipeline(events.chunks(outstanding.div_ceil(PIPELINES)), PIPELINES.min(outstanding), send).await
    }

    /// Also removes the relay's deduplication keys, so that every run starts with an empty server.
    async fn finish(self, events: i64) -> Outcome {
        let arrived = command(&self.url, &["XLEN", NAME]).await;
        command::<()>(&self.url, &["FLUSHDB", "SYNC"]).await;
        check_count(arrived, events)
    }
}

/// Builds one `XADD` per event, with the same fields as the relay's publisher.
fn commands(events: &[Envelope]) -> Pipeline {
    let mut commands = Pipeline::with_capacity(events.len());
    for event in events {
        let message = Format::Plain.render(event, "");
        commands.cmd("XADD").arg(NAME).arg("*");
        for (name, value) in &message.system {
            commands.arg(&**name).arg(&**value);
        }
        commands.arg("content-type").arg(&*message.content_type).arg("payload").arg(&message.body[..]);
    }
    commands
}
