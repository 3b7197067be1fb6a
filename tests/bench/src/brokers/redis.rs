//! Redis Streams throughput, against the client alone and against a relay that does not wait for the disk.

use std::sync::Arc;

use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_fixtures::redis::{client, command};
use outbox_redis::redis::Pipeline;
use outbox_redis::redis::aio::MultiplexedConnection;
use outbox_redis::{RedisConfig, RedisPublisher};
use outbox_services::process::Identity;
use outbox_services::redis::Redis;

use super::{ABOUT, Destination, PIPELINED, Sender, check_count, measure_run, pipeline};
use crate::Outcome;
use crate::backlog::Backlog;
use crate::relay::Drain;
use crate::report::{Case, Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The stream's key.
const NAME: &str = "bench";

/// The baseline splits its window into this many pipelines, so that it builds one while the server runs another.
const PIPELINES: usize = 2;

const DETAILS: &str = "\
The relay deduplicates by send key, which that baseline does not.
With `appendfsync everysec`, the baseline is the relay with `wait_aof = false`.
With its default settings, the relay raises the window to 120,000.";

const ALWAYS: Case = Case { name: "always", about: "Valkey with `appendfsync always`" };
const EVERYSEC: Case = Case { name: "everysec", about: "Redis 8 with `appendfsync everysec`" };

const ON_ALWAYS: [Contestant; 4] = [
    Contestant::new("relay_10000", "this relay, 10,000 aggregates").against(&["client_10000"]),
    Contestant::new("client_10000", "redis-rs alone, pipelined `XADD`, 10,000 aggregates"),
    Contestant::new("relay_1", "this relay, one aggregate").against(&["client_1"]),
    Contestant::new("client_1", "redis-rs alone, pipelined `XADD`, one aggregate"),
];

const ON_EVERYSEC: [Contestant; 6] = [
    Contestant::new("wait_10000", "default settings, 10,000 aggregates").against(&["nowait_10000"]),
    Contestant::new("nowait_10000", "`wait_aof = false`, 10,000 aggregates"),
    Contestant::new("wait_50", "default settings, 50 aggregates").against(&["nowait_50"]),
    Contestant::new("nowait_50", "`wait_aof = false`, 50 aggregates"),
    Contestant::new("wait_1", "default settings, one aggregate").against(&["nowait_1"]),
    Contestant::new("nowait_1", "`wait_aof = false`, one aggregate"),
];

/// A drain with `everysec` takes whole seconds, so its backlog is this many times as large.
const EVERYSEC_BACKLOGS: i64 = 3;

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Redis Streams", format!("{ABOUT}\n{DETAILS}"));
    let backlog = Backlog { events: settings.events(100_000), aggregates: 10_000, payload: settings.payload(300) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    // The number of aggregates varies by contestant.
    report.settings.retain(|(name, _)| *name != "aggregates");
    report.record_setting("events with everysec", EVERYSEC_BACKLOGS * backlog.events);

    let on_always = ON_ALWAYS.map(|contestant| Contestant { case: Some(ALWAYS), ..contestant });
    let on_everysec = ON_EVERYSEC.map(|contestant| Contestant { case: Some(EVERYSEC), ..contestant });
    if on_always.iter().any(|contestant| contestant.is_selected(settings)) {
        report.record_setting("Valkey", servers.redis()?.version());
    }
    if on_everysec.iter().any(|contestant| contestant.is_selected(settings)) {
        report.record_setting("Redis", servers.redis_everysec()?.version());
    }

    let run_one = async |contestant: Contestant| {
        let (sender, aggregates) = contestant.name.split_once('_').ok_or("unknown contestant")?;
        let (server, events) = if contestant.case == Some(EVERYSEC) {
            (servers.redis_everysec()?, EVERYSEC_BACKLOGS * backlog.events)
        } else {
            (servers.redis()?, backlog.events)
        };

        let stream = Stream::connect(server.url(), server, sender != "nowait").await;
        let sender = if sender == "client" { Sender::Client(PIPELINED) } else { Sender::Relay };
        let drain = Drain { backlog: Backlog { events, aggregates: aggregates.parse()?, ..backlog }, ..drain };
        measure_run(stream, sender, &drain).await
    };
    report.run_rounds_by_case(settings, on_always.into_iter().chain(on_everysec).collect(), run_one).await?;
    Ok(report)
}

/// A stream on the benchmark's own server. The first entry creates it.
pub(crate) struct Stream {
    url: String,
    connection: MultiplexedConnection,
    broker: Option<Identity>,
    wait_aof: bool,
}

impl Stream {
    /// `url` is that of the server, or of a proxy for it.
    pub(crate) async fn connect(url: String, server: &Redis, wait_aof: bool) -> Self {
        Self { connection: client(&url).await, url, broker: server.process(), wait_aof }
    }
}

impl Destination for Stream {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        Ok(Arc::new(RedisPublisher::connect(RedisConfig::new(&self.url, NAME).with_wait_aof(self.wait_aof))?))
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
