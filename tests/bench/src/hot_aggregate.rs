//! Throughput with a single aggregate, where each event waits for the acknowledgement of the previous one.

use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::nats::Stream;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::brokers::{ONE_BY_ONE, Sender, measure_run};
use crate::relay::Drain;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

const ABOUT: &str = "\
All events belong to one aggregate, so each waits for the previous acknowledgement and the broker round trip limits
throughput. The baseline is the client library alone, publishing from memory with one message in flight.";

const CONTESTANTS: [Contestant; 4] = [
    Contestant::new("relay_rabbitmq", "this relay, durable classic queue").against(&["client_rabbitmq"]),
    Contestant::new("client_rabbitmq", "lapin alone, same queue type"),
    Contestant::new("relay_nats", "this relay, file-backed stream").against(&["client_nats"]),
    Contestant::new("client_nats", "async-nats alone, file-backed stream"),
];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Hot aggregate", ABOUT);
    let backlog = Backlog { events: settings.events(5_000), aggregates: 1, payload: settings.payload(300) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    let run_one = async |name: &'static str| {
        let sender = if name.starts_with("relay") { Sender::Relay } else { Sender::Client(ONE_BY_ONE) };
        if name.ends_with("nats") {
            measure_run(Stream::create(servers.nats()?).await?, sender, &drain).await
        } else {
            measure_run(Queue::create(servers.rabbitmq()?, Kind::Classic).await?, sender, &drain).await
        }
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}
