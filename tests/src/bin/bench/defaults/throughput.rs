//! Throughput with few aggregates, where ordering limits the number of events in flight.

use std::time::Duration;

use super::drain;
use crate::backlog::Backlog;
use crate::brokers::nats::Stream;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::brokers::{PIPELINED, Place as _, bare_client};
use crate::delay::DelayProxy;
use crate::report::{Contestant, Report};
use crate::servers::{Servers, note_postgres};
use crate::settings::Settings;
use crate::{Outcome, baselines};

pub(super) const ABOUT: &str = "The binary drains a backlog with default settings. Times include process startup.";
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(10);

pub(crate) async fn nats(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Few aggregates to NATS", ABOUT);
    note_postgres(&mut report, &servers.postgres()?).await?;
    report.note("NATS", servers.nats()?.version());
    let backlog = drain::backlog(settings, 100_000);
    backlog.note(&mut report);
    let contestants = vec![
        Contestant::new("relay", "this relay").against(&["set_based"]),
        Contestant::new("set_based", "`SKIP LOCKED`, 1,000 pipelined publishes, one `UPDATE`; a failure can reorder"),
    ];
    let turn = async |name: &'static str| match name {
        "relay" => drain::to_nats(servers, backlog).await,
        _ => baselines::set_based(servers, &backlog, Stream::make(servers.nats()?).await?).await,
    };
    report.take_turns(settings, contestants, turn).await?;
    Ok(report)
}

pub(crate) async fn rabbitmq(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Few aggregates to RabbitMQ", ABOUT);
    note_postgres(&mut report, &servers.postgres()?).await?;
    let broker = servers.rabbitmq()?;
    report.note("RabbitMQ", outbox_services::rabbitmq::Binaries::find()?.version());
    let backlog = drain::backlog(settings, 40_000);
    backlog.note(&mut report);
    let contestants = vec![
        Contestant::new("relay", "this relay, durable classic queue").against(&["client"]),
        Contestant::new("client", "lapin alone, 2,000 messages in flight, no database or ordering"),
    ];
    let turn = async |name: &'static str| {
        let queue = Queue::make(broker, Kind::Classic).await?;
        if name == "relay" {
            let route = queue.route();
            return drain::run(servers, backlog, queue, &route).await;
        }
        let figures = bare_client(&queue, PIPELINED, servers, &backlog).await?;
        queue.end(backlog.events).await?;
        Ok(figures)
    };
    report.take_turns(settings, contestants, turn).await?;
    Ok(report)
}

pub(crate) async fn round_trip(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let about = format!("{ABOUT}\nA proxy delays responses from NATS by 10 ms, plus about 1 ms of timer resolution.");
    let mut report = Report::new("Broker round-trip time of 10 ms", about);
    note_postgres(&mut report, &servers.postgres()?).await?;
    let nats = servers.nats()?;
    report.note("NATS", nats.version());
    let proxy = DelayProxy::start(nats.url().trim_start_matches("nats://").parse()?, ROUND_TRIP).await?;
    let contestants = vec![
        Contestant::new("aggregates_1", "200 events of one aggregate"),
        Contestant::new("aggregates_50", "10,000 events over 50 aggregates").against(&["aggregates_1"]),
    ];
    let turn = async |name: &'static str| {
        let aggregates = if name == "aggregates_1" { 1 } else { 50 };
        let backlog = Backlog { aggregates, ..drain::backlog(settings, 200 * aggregates) };
        let route = Stream::route_through(format!("nats://{}", proxy.address()));
        drain::run(servers, backlog, Stream::make(nats).await?, &route).await
    };
    report.take_turns(settings, contestants, turn).await?;
    Ok(report)
}
