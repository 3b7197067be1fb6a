//! The relay binary against Debezium's outbox event router on Kafka Connect, with the same database server and broker.

mod connect;
mod database;
mod drain;
mod latency;
mod poll;
mod publisher;
mod testbed;
mod topic;
mod usage;
mod verify;

use std::time::{Duration, Instant};

use outbox_services::{debezium, kafka};

use self::connect::Worker;
use self::database::EVENTS_PER_TRANSACTION;
use self::publisher::Publisher;
use self::testbed::{Testbed, Workload};
use self::topic::PARTITIONS;
use self::usage::{CPU, JIT_SHARE, PEAK_MEMORY};
use crate::Outcome;
use crate::latency::{P50, P99};
use crate::machine::CPU_POSTGRES;
use crate::report::{Better, Case, Contestant, EVENTS_PER_SECOND, Figures, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
All variants use the same PostgreSQL server (`wal_level = logical`, `fsync` on) and the same Apache Kafka broker, and
share the CPUs with them. The broker is a single node, so `acks=all` includes neither replication nor fsync.
Each measurement has a new database and topic. The topic is then checked for lost, duplicated and reordered events.

- **Throughput** is measured from the first record in the topic until 97% of the backlog has arrived or the window
  ends, so it excludes start-up. Below 100% drained, CPU per event includes reading ahead, which mainly penalizes
  `capture`.
- **Round trip** is added by a proxy that delays the broker's responses by 10 ms, plus about 1 ms of timer resolution.
- **Latency** is measured from just before `COMMIT` until a consumer has the record, over 150 transactions. Their
  events arrive together, so the p99 reflects the two slowest. PostgreSQL's CPU time includes the inserts in this case.
- **Debezium** runs in one worker for the whole scenario, so its peak memory includes earlier measurements. It first
  drains backlogs for 70 s. A measurement in which the JIT compiler uses over 5% of its CPU time is discarded and
  repeated.
- **The relay** is a new process with default settings for each measurement. Only `direct` deletes the source rows.";

const DEBEZIUM: &str = "debezium";
const DIRECT: &str = "direct";
const CAPTURE: &str = "capture";

const CONTESTANTS: [Contestant; 3] = [
    Contestant::new(
        DEBEZIUM,
        "outbox event router on standalone Kafka Connect with `StringConverter`, a 512 MiB heap, the parallel \
         collector, batches of 4,096 events, producer batches of 256 KiB and five requests in flight. It polls every \
         10 ms and lingers 20 ms for backlogs; for latency, it polls every 1 ms without lingering, which costs CPU",
    ),
    Contestant::new(DIRECT, "this relay; producers insert into `outbox.events`").against(&[DEBEZIUM]),
    Contestant::new(CAPTURE, "this relay, capturing Debezium's outbox table").against(&[DEBEZIUM]),
];

const CASES: [(Case, Workload); 6] = [
    (Case { name: "near_10000", about: "10,000 aggregates" }, Workload::backlog(10_000)),
    (Case { name: "near_50", about: "50 aggregates" }, Workload::backlog(50)),
    (Case { name: "near_1", about: "1 aggregate" }, Workload::backlog(1)),
    (Case { name: "far_50", about: "50 aggregates, 10 ms round trip" }, Workload::backlog(50).with_round_trip()),
    (Case { name: "far_1", about: "1 aggregate, 10 ms round trip" }, Workload::backlog(1).with_round_trip()),
    (Case { name: "latency", about: "50 aggregates at 500 events/s" }, Workload::steady(50)),
];

/// The time after which the warm-up starts no further backlog. One quiet backlog does not end it, because the JIT
/// compiler works in bursts.
const WARM_UP: Duration = Duration::from_secs(70);

/// The JIT compiler's largest share of Debezium's CPU time in a measurement that counts.
const QUIET_JIT_PERCENT: f64 = 5.0;

/// The scenario fails if this many measurements in a row are discarded.
const MAX_DISCARDED: u32 = 10;

/// The time limit for publishing one warm-up backlog. It is longer than for a measured backlog, because a cold JVM is
/// slow and would leave most of the events unpublished.
const WARM_UP_WINDOW: Duration = Duration::from_secs(15);

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("PostgreSQL to Kafka against Debezium", ABOUT);
    report.charted_ratios = vec![
        (EVENTS_PER_SECOND, Better::Higher),
        (P50, Better::Lower),
        (P99, Better::Lower),
        (CPU, Better::Lower),
        (CPU_POSTGRES, Better::Lower),
        (PEAK_MEMORY, Better::Lower),
    ];
    let testbed = Testbed::start(settings, servers).await?;
    let window = Duration::from_secs(if settings.quick { 1 } else { 5 });
    report.record_setting("events", testbed.events);
    report.record_setting("payload bytes", testbed.payload);
    report.record_setting("events per transaction", EVENTS_PER_TRANSACTION);
    report.record_setting("partitions", PARTITIONS);
    report.record_setting("window seconds", window.as_secs());
    record_postgres_version(&mut report, &testbed.postgres_url()).await?;
    report.record_setting("Kafka", kafka::VERSION);
    report.record_setting("Debezium", debezium::VERSION);

    let contestants: Vec<_> = CASES
        .into_iter()
        .flat_map(|(case, _)| CONTESTANTS.map(|contestant| Contestant { case: Some(case), ..contestant }))
        .collect();
    let needs_worker =
        contestants.iter().any(|contestant| contestant.name == DEBEZIUM && contestant.is_selected(settings));
    let worker = if needs_worker { Some(Worker::start(&servers.kafka()?.address()).await?) } else { None };
    if let Some(worker) = worker.as_ref().filter(|_| !settings.quick) {
        report.record_setting("warm-up seconds", warm_up(&testbed, worker).await?.as_secs());
    }
    let run_one = async |contestant: Contestant| {
        let (_, workload) = CASES.into_iter().find(|(case, _)| contestant.case == Some(*case)).ok_or("unknown case")?;
        let publisher = match contestant.name {
            DIRECT => Publisher::Direct,
            CAPTURE => Publisher::Capture,
            _ => Publisher::Debezium(worker.as_ref().ok_or("Kafka Connect is not running")?),
        };
        match publisher {
            Publisher::Debezium(worker) if !settings.quick => {
                Box::pin(measure_compiled(&testbed, worker, workload, window)).await
            }
            _ => Box::pin(testbed.measure(publisher, workload, window)).await,
        }
    };
    report.run_rounds_by_case(settings, contestants, run_one).await?;
    Ok(report)
}

/// Publishes backlogs with Debezium, which also warms up the broker. Returns the time that took.
async fn warm_up(testbed: &Testbed<'_>, worker: &Worker) -> Outcome<Duration> {
    let started = Instant::now();
    for aggregates in [50, 10_000, 1].into_iter().cycle() {
        let workload = Workload::backlog(aggregates);
        let figures = Box::pin(testbed.measure(Publisher::Debezium(worker), workload, WARM_UP_WINDOW)).await?;
        eprintln!("warm-up: the JIT compiler used {:.0}% of Debezium's CPU time", jit_percent(&figures));
        if started.elapsed() > WARM_UP {
            break;
        }
    }
    Ok(started.elapsed())
}

/// Repeats a measurement of Debezium until its JIT compiler is nearly idle.
async fn measure_compiled(
    testbed: &Testbed<'_>,
    worker: &Worker,
    workload: Workload,
    window: Duration,
) -> Outcome<Figures> {
    for _ in 0..MAX_DISCARDED {
        let figures = Box::pin(testbed.measure(Publisher::Debezium(worker), workload, window)).await?;
        let jit = jit_percent(&figures);
        if jit <= QUIET_JIT_PERCENT {
            return Ok(figures);
        }
        eprintln!("discarded: the JIT compiler used {jit:.1}% of Debezium's CPU time");
    }
    Err(format!("the JIT compiler was still busy after {MAX_DISCARDED} measurements").into())
}

fn jit_percent(figures: &Figures) -> f64 {
    figures.iter().find(|(measure, _)| *measure == JIT_SHARE).map_or(0.0, |(_, percent)| *percent)
}
