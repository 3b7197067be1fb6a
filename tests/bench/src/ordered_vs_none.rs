//! The throughput cost of per-aggregate ordering.

use outbox_relay::Ordering;

use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::brokers::{Sender, measure_run};
use crate::relay::Drain;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

const ABOUT: &str = "\
The relay drains a backlog into a durable RabbitMQ classic queue, with `ordering = \"none\"` and with
`ordering = \"aggregate\"`, its default.
With ordering, each aggregate has at most one event in flight, so fewer aggregates mean less concurrency.";

const CONTESTANTS: [Contestant; 4] = [
    Contestant::new("ordered_10000", "ordered, 10,000 interleaved aggregates").against(&["none"]),
    Contestant::new("ordered_1000", "ordered, 1,000 aggregates").against(&["none"]),
    Contestant::new("ordered_100", "ordered, 100 aggregates").against(&["none"]),
    Contestant::new("none", "unordered, 10,000 aggregates"),
];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Ordering overhead", ABOUT);
    let backlog = Backlog { events: settings.events(50_000), aggregates: 10_000, payload: settings.payload(300) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    let run_one = async |name: &'static str| {
        let aggregates = name.strip_prefix("ordered_").map(str::parse::<i64>).transpose()?;
        let ordering = if aggregates.is_some() { Ordering::Aggregate } else { Ordering::None };
        let backlog = Backlog { aggregates: aggregates.unwrap_or(backlog.aggregates), ..backlog };
        let queue = Queue::create(servers.rabbitmq()?, Kind::Classic).await?;
        measure_run(queue, Sender::Relay, &Drain { backlog, ordering, ..drain }).await
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}
