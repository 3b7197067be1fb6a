//! Throughput with few aggregates, where ordering limits the number of events in flight.

use std::time::Duration;

use super::drain;
use crate::backlog::Backlog;
use crate::brokers::nats::Stream;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::brokers::{Destination as _, PIPELINED, bare_client};
use crate::delay::DelayProxy;
use crate::report::{Contestant, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;
use crate::{Outcome, baselines};

pub(super) const ABOUT: &str = "The binary drains a backlog with default settings. Times include process startup.";
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(10);

pub(crate) async fn nats(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Few aggregates to NATS", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    report.record_setting("NATS", servers.nats()?.version());
    let backlog = drain::backlog(settings, 100_000);
    backlog.record_settings(&mut report);
    let contestants = vec![
        Contestant::new("relay", "this relay").against(&["set_based"]),
        Contestant::new("set_based", "`SKIP LOCKED`, 1,000 pipelined publishes, one `UPDATE`; a failure can reorder"),
    ];
    let run_one = async |name: &'static str| match name {
        "relay" => drain::to_nats(servers, backlog).await,
        _ => baselines::set_based(servers, &backlog, Stream::create(servers.nats()?).await?).await,
    };
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}

pub(crate) async fn rabbitmq(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Few aggregates to RabbitMQ", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    let broker = servers.rabbitmq()?;
    report.record_setting("RabbitMQ", outbox_services::rabbitmq::Binaries::find()?.version());
    let backlog = drain::backlog(settings, 40_000);
    backlog.record_settings(&mut report);
    let contestants = vec![
        Contestant::new("relay", "this relay, durable classic queue").against(&["client"]),
        Contestant::new("client", "lapin alone, 2,000 messages in flight, no database or ordering"),
    ];
    let run_one = async |name: &'static str| {
        let queue = Queue::create(broker, Kind::Classic).await?;
        if name == "relay" {
            let route = queue.route();
            return drain::run(servers, backlog, queue, &route).await;
        }
        let figures = bare_client(&queue, PIPELINED, servers, &backlog).await?;
        queue.finish(backlog.events).await?;
        Ok(figures)
    };
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}

pub(crate) async fn round_trip(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let about = format!("{ABOUT}\nA proxy delays responses from NATS by 10 ms, plus about 1 ms of timer resolution.");
    let mut report = Report::new("Broker round-trip time of 10 ms", about);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    let nats = servers.nats()?;
    report.record_setting("NATS", nats.version());
    let proxy = DelayProxy::start(nats.url().trim_start_matches("nats://").parse()?, ROUND_TRIP).await?;
    let contestants = vec![
        Contestant::new("aggregates_1", "200 events of one aggregate"),
        Contestant::new("aggregates_50", "10,000 events over 50 aggregates").against(&["aggregates_1"]),
    ];
    let run_one = async |name: &'static str| {
        let aggregates = if name == "aggregates_1" { 1 } else { 50 };
        let backlog = Backlog { aggregates, ..drain::backlog(settings, 200 * aggregates) };
        let route = Stream::route_through(format!("nats://{}", proxy.address()));
        drain::run(servers, backlog, Stream::create(nats).await?, &route).await
    };
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}
