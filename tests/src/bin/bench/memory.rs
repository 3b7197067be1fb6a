//! Checks whether the relay's memory grows during ten minutes of steady load.

use std::time::Duration;

use outbox_pg::{SchemaName, migrate};
use tokio::time::interval;

use crate::Outcome;
use crate::backlog::{Backlog, clean};
use crate::brokers::Place;
use crate::brokers::nats::Stream;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::relay_process::RelayProcess;
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, note_postgres};
use crate::settings::Settings;

const FIRST: Measure = Measure::new("first_tenth_mb", "peak in first 10% of run, MB");
const MIDDLE: Measure = Measure::new("middle_tenth_mb", "peak at 50–60%, MB");
const LAST: Measure = Measure::new("last_tenth_mb", "peak in last 10%, MB");

/// The interval between the producer's transactions.
const PAUSE: Duration = Duration::from_millis(50);

const EVENTS_A_SECOND: i64 = 1_000;
const SECONDS: i64 = 600;
/// The nominal duration with `--quick`, which then divides the number of events by 20.
const SECONDS_WHEN_QUICK: i64 = 100;

const ABOUT: &str = "\
A producer writes 1,000 events/s for ten minutes, 50 per transaction, across 10,000 aggregates.
The relay runs as a separate process with default settings. Its resident memory is sampled after each transaction,
excluding the file-backed pages of the binary (about 12 MB).";

const CONTESTANTS: [Contestant; 2] =
    [Contestant::new("rabbitmq", "durable classic queue"), Contestant::new("nats", "file-backed stream")];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Memory under a steady load", ABOUT);
    note_postgres(&mut report, &servers.postgres()?).await?;
    let seconds = if settings.quick { SECONDS_WHEN_QUICK } else { SECONDS };
    let events = settings.events(EVENTS_A_SECOND * seconds);
    let load = Backlog { events, aggregates: 10_000, payload: settings.payload(1_000) };
    load.note(&mut report);
    let turn = async |name: &'static str| {
        if name == "nats" {
            let stream = Stream::make(servers.nats()?).await?;
            let route = stream.route();
            take(&servers.postgres()?, load, stream, &route).await
        } else {
            let queue = Queue::make(servers.rabbitmq()?, Kind::Classic).await?;
            let route = queue.route();
            take(&servers.postgres()?, load, queue, &route).await
        }
    };
    report.take_turns(settings, CONTESTANTS.to_vec(), turn).await?;
    Ok(report)
}

async fn take(url: &str, load: Backlog, place: impl Place, route: &[(&str, String)]) -> Outcome<Figures> {
    let mut service = clean(url).await?;
    migrate::up(&mut service, &SchemaName::default()).await?;
    let relay = RelayProcess::start(url, route)?;
    let mut tick = interval(PAUSE);
    let each = Backlog { events: EVENTS_A_SECOND / 20, ..load };
    let (transactions, mut held) = (load.events / each.events, Vec::new());
    for _ in 0..transactions {
        tick.tick().await;
        each.insert(&mut service, "outbox.events").await?;
        held.push(relay.private_megabytes()?);
    }
    while sqlx::query_scalar("SELECT EXISTS (SELECT FROM outbox.events)").fetch_one(&mut service).await? {
        tick.tick().await;
    }
    relay.stop()?;
    place.end(transactions * each.events).await?;
    let tenth = held.len().div_ceil(10);
    let most = |tenths: usize| held.iter().skip(tenths * tenth).take(tenth).copied().fold(f64::NAN, f64::max);
    Ok(vec![(FIRST, most(0)), (MIDDLE, most(5)), (LAST, most(9))])
}
