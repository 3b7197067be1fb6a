//! `cargo xtask bench`: measures the relay and its baselines side by side against real servers.
//!
//! A scenario is a function that returns a [`Report`]. It defines the *contestants*, which are the relay and its
//! baselines, and how to measure one *run* of a contestant. A *round* runs each contestant once. [`SCENARIOS`] lists
//! the scenarios. The other modules are shared: argument parsing, servers started on demand, backlogs, CPU measurement
//! and the report files in `docs/performance`.

mod backlog;
mod baselines;
mod brokers;
mod capture;
mod chart;
mod console;
mod consumer;
mod debezium_kafka;
mod defaults;
mod delay;
mod distance;
mod everyday;
mod failing_aggregates;
mod handler_isolation;
mod hot_aggregate;
mod http_batches;
mod isolation;
mod latency;
mod load_shedding;
mod machine;
mod maintenance;
mod memory;
mod operator;
mod ordered_vs_none;
mod outboxes;
mod page;
mod producers;
mod relay;
mod relay_process;
mod relays;
mod remote;
mod report;
mod results;
mod servers;
mod settings;
mod start;
mod store;
mod takeover;
mod verify;

use std::error::Error;

use futures_util::future::LocalBoxFuture;

use crate::machine::Machine;
use crate::report::Report;
use crate::servers::Servers;
use crate::settings::Settings;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// A benchmark that can be selected by name.
struct Scenario {
    name: &'static str,
    /// The description in `--help`.
    about: &'static str,
    run: for<'a> fn(&'a Settings, &'a Servers) -> LocalBoxFuture<'a, Outcome<Report>>,
}

/// The scenarios in execution order. Those that need brokers come last, because a broker keeps running once started.
const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "store",
        about: "store and engine throughput with a no-op publisher",
        run: |settings, servers| Box::pin(store::run(settings, servers)),
    },
    Scenario {
        name: "producers",
        about: "producer overhead of commit notifications, enqueue() and order at commit",
        run: |settings, servers| Box::pin(producers::run(settings, servers)),
    },
    Scenario {
        name: "everyday",
        about: "PostgreSQL CPU, statements and latency for single events, against a textbook relay",
        run: |settings, _| Box::pin(everyday::run(settings)),
    },
    Scenario {
        name: "tenants",
        about: "latency, PostgreSQL CPU, WAL and memory for slightly busy tenants, against one outbox",
        run: |settings, _| Box::pin(everyday::tenants::run(settings)),
    },
    Scenario {
        name: "queues",
        about: "latency, PostgreSQL CPU and WAL per queued destination, and while one is down",
        run: |settings, _| Box::pin(everyday::queues::run(settings)),
    },
    Scenario {
        name: "behind-blocked",
        about: "pages per healthy event and peak memory, with 30,000 and 300,000 events behind a blocked one",
        run: |settings, _| Box::pin(everyday::behind_blocked::run(settings)),
    },
    Scenario {
        name: "failing-aggregates",
        about: "healthy latency beside 200 to 30,000 failing aggregates, and their drain after a fix",
        run: |settings, servers| Box::pin(failing_aggregates::run(settings, servers)),
    },
    Scenario {
        name: "capture",
        about: "change data capture and direct inserts against Debezium; needs a JDK and Maven",
        run: |settings, _| Box::pin(capture::run(settings)),
    },
    Scenario {
        name: "maintenance-kafka",
        about: "longest wait while a Kafka cluster is disrupted, against the Java client",
        run: |settings, servers| Box::pin(maintenance::kafka::run(settings, servers)),
    },
    Scenario {
        name: "maintenance-nats",
        about: "longest wait while a NATS cluster is disrupted, against async-nats",
        run: |settings, servers| Box::pin(maintenance::nats::run(settings, servers)),
    },
    Scenario {
        name: "maintenance-rabbitmq",
        about: "longest wait while a RabbitMQ cluster is disrupted, against lapin",
        run: |settings, servers| Box::pin(maintenance::rabbitmq::run(settings, servers)),
    },
    Scenario {
        name: "held-snapshot",
        about: "PostgreSQL CPU after an hour of blocked vacuum, against a textbook relay",
        run: |settings, servers| Box::pin(everyday::held_snapshot::run(settings, servers)),
    },
    Scenario {
        name: "service",
        about: "PostgreSQL CPU and statements of a route and two consumers, idle and at 5 events/s",
        run: |settings, servers| Box::pin(everyday::service::run(settings, servers)),
    },
    Scenario {
        name: "everyday-consumer",
        about: "PostgreSQL CPU and latency of a consumer at 100 events/s, against a hand-written inbox",
        run: |settings, servers| Box::pin(everyday::consumer::run(settings, servers)),
    },
    Scenario {
        name: "verify",
        about: "time and memory of `inbox verify` at one and ten times the history",
        run: |settings, servers| Box::pin(verify::run(settings, servers)),
    },
    Scenario {
        name: "blocked-retry",
        about: "time from `blocked retry` or `blocked skip` to delivery, among 30,000 blocked aggregates",
        run: |settings, servers| Box::pin(operator::run_retry(settings, servers)),
    },
    Scenario {
        name: "operator",
        about: "times of commands, API calls and console pages with 10,000 and 100,000 blocked aggregates",
        run: |settings, servers| Box::pin(operator::run_calls(settings, servers)),
    },
    Scenario {
        name: "webhook",
        about: "webhook throughput",
        run: |settings, servers| Box::pin(brokers::webhook::run(settings, servers)),
    },
    Scenario {
        name: "nats",
        about: "NATS JetStream throughput",
        run: |settings, servers| Box::pin(brokers::nats::run(settings, servers)),
    },
    Scenario {
        name: "redis",
        about: "Redis Streams throughput, and the cost of waiting for the disk",
        run: |settings, servers| Box::pin(brokers::redis::run(settings, servers)),
    },
    Scenario {
        name: "kafka",
        about: "Kafka throughput",
        run: |settings, servers| Box::pin(brokers::kafka::run(settings, servers)),
    },
    Scenario {
        name: "debezium-kafka",
        about: "throughput and latency to Kafka against Debezium on Kafka Connect; needs a JDK and Maven",
        run: |settings, servers| Box::pin(debezium_kafka::run(settings, servers)),
    },
    Scenario {
        name: "pubsub",
        about: "Pub/Sub throughput, with 10,000 aggregates and with one; needs Google's emulator",
        run: |settings, servers| Box::pin(defaults::pubsub::run(settings, servers)),
    },
    Scenario {
        name: "rabbitmq",
        about: "RabbitMQ throughput, classic and quorum queues",
        run: |settings, servers| Box::pin(brokers::rabbitmq::run(settings, servers)),
    },
    Scenario {
        name: "distance-sqs",
        about: "throughput to a mock of SQS at 1 ms and 20 ms, by aggregates and payload size",
        run: |settings, servers| Box::pin(distance::sqs(settings, servers)),
    },
    Scenario {
        name: "distance-sns",
        about: "throughput to a mock of SNS at 1 ms and 20 ms, by aggregates and payload size",
        run: |settings, servers| Box::pin(distance::sns(settings, servers)),
    },
    Scenario {
        name: "distance-pubsub",
        about: "throughput to a mock of Pub/Sub at 1 ms and 20 ms, by aggregates and payload size",
        run: |settings, servers| Box::pin(distance::pubsub(settings, servers)),
    },
    Scenario {
        name: "distance-webhook",
        about: "throughput to a webhook at 1 ms and 20 ms, by aggregates and payload size",
        run: |settings, servers| Box::pin(distance::webhook(settings, servers)),
    },
    Scenario {
        name: "distance-nats",
        about: "throughput to NATS at 1 ms and 20 ms, by aggregates and payload size",
        run: |settings, servers| Box::pin(distance::nats(settings, servers)),
    },
    Scenario {
        name: "distance-rabbitmq",
        about: "throughput to RabbitMQ at 1 ms and 20 ms, by aggregates and payload size",
        run: |settings, servers| Box::pin(distance::rabbitmq(settings, servers)),
    },
    Scenario {
        name: "distance-redis",
        about: "throughput to Redis at 1 ms and 20 ms, by aggregates and payload size",
        run: |settings, servers| Box::pin(distance::redis(settings, servers)),
    },
    Scenario {
        name: "distance-kafka",
        about: "throughput to Kafka at 1 ms and 20 ms, by aggregates and payload size",
        run: |settings, servers| Box::pin(distance::kafka(settings, servers)),
    },
    Scenario {
        name: "defaults-recovery",
        about: "time to resume after kill -9",
        run: |settings, servers| Box::pin(defaults::recovery::run(settings, servers)),
    },
    Scenario {
        name: "defaults-nats",
        about: "50 aggregates to NATS, against a set-based relay",
        run: |settings, servers| Box::pin(defaults::throughput::nats(settings, servers)),
    },
    Scenario {
        name: "defaults-database",
        about: "PostgreSQL CPU and rows read; --only lists the slowest statements",
        run: |settings, _| Box::pin(defaults::database::run(settings)),
    },
    Scenario {
        name: "defaults-batches-nats",
        about: "ordered batches to NATS, by aggregates and round-trip time",
        run: |settings, servers| Box::pin(defaults::batches::nats(settings, servers)),
    },
    Scenario {
        name: "defaults-memory",
        about: "peak memory at one and ten times the backlog",
        run: |settings, servers| Box::pin(defaults::memory::run(settings, servers)),
    },
    Scenario {
        name: "isolation",
        about: "healthy events beside a full queue, a refused aggregate or a 200 MB row",
        run: |settings, servers| Box::pin(isolation::run(settings, servers)),
    },
    Scenario {
        name: "webhook-failures",
        about: "healthy webhook events beside 500 failing aggregates or a tenant URL that hangs",
        run: |settings, servers| Box::pin(isolation::webhooks(settings, servers)),
    },
    Scenario {
        name: "start",
        about: "startup time and memory with a backlog of 1,000,000 events",
        run: |settings, servers| Box::pin(start::run(settings, servers)),
    },
    Scenario {
        name: "console",
        about: "console page times and their cost to delivery, with 2,000,000 pending events",
        run: |settings, servers| Box::pin(console::run(settings, servers)),
    },
    Scenario {
        name: "outboxes",
        about: "idle cost, wakeup latency and throughput with 100 and 1,000 outboxes",
        run: |settings, servers| Box::pin(outboxes::run(settings, servers)),
    },
    Scenario {
        name: "consumer",
        about: "a typed consumer and a source against simpler programs",
        run: |settings, servers| Box::pin(consumer::run(settings, servers)),
    },
    Scenario {
        name: "groups",
        about: "a transaction per event against groups and a batch handler",
        run: |settings, servers| Box::pin(consumer::groups::run(settings, servers)),
    },
    Scenario {
        name: "takeover",
        about: "longest wait while a consuming replica is killed, frozen or replaced, against native clients",
        run: |settings, servers| Box::pin(takeover::run(settings, servers)),
    },
    Scenario {
        name: "mapping",
        about: "a source with a mapping against one that reads the native format",
        run: |settings, servers| Box::pin(consumer::run_mapping(settings, servers)),
    },
    Scenario {
        name: "handler-isolation",
        about: "a handler's latency while another is down and a third takes 2 s",
        run: |settings, servers| Box::pin(handler_isolation::run(settings, servers)),
    },
    Scenario {
        name: "http-batches",
        about: "batches against single requests to an HTTP handler: rate, latency and memory",
        run: |settings, servers| Box::pin(http_batches::run(settings, servers)),
    },
    Scenario {
        name: "load-shedding",
        about: "throughput to an HTTP handler with 1, 4 or 16 workers that refuses excess requests",
        run: |settings, servers| Box::pin(load_shedding::run(settings, servers)),
    },
    Scenario {
        name: "memory",
        about: "memory growth over ten minutes of steady load",
        run: |settings, servers| Box::pin(memory::run(settings, servers)),
    },
    Scenario {
        name: "latency",
        about: "end-to-end latency at 50, 500 and 2,000 events/s",
        run: |settings, servers| Box::pin(latency::run(settings, servers)),
    },
    Scenario {
        name: "hot-aggregate",
        about: "single-aggregate throughput on RabbitMQ and NATS",
        run: |settings, servers| Box::pin(hot_aggregate::run(settings, servers)),
    },
    Scenario {
        name: "ordered-vs-none",
        about: "overhead of per-aggregate ordering on RabbitMQ",
        run: |settings, servers| Box::pin(ordered_vs_none::run(settings, servers)),
    },
    Scenario {
        name: "relays-1-2-4",
        about: "one, two and four relays on one route, into RabbitMQ",
        run: |settings, servers| Box::pin(relays::run(settings, servers)),
    },
];

/// An argument names a scenario or a group of them.
fn selects(argument: &str, scenario: &str) -> bool {
    match argument {
        "published" => results::is_published(scenario),
        "defaults" | "distance" | "maintenance" => scenario.starts_with(argument),
        _ => argument == scenario,
    }
}

#[tokio::main]
async fn main() -> Outcome {
    if std::env::args().nth(1).is_some_and(|first| first == brokers::webhook::RECEIVER) {
        return brokers::webhook::receive().await;
    }
    if std::env::args().nth(1).is_some_and(|first| first == consumer::child::CHILD) {
        return consumer::child::consume().await;
    }
    if std::env::args().nth(1).is_some_and(|first| first == takeover::replica::CHILD) {
        return takeover::replica::consume().await;
    }
    if std::env::args().nth(1).is_some_and(|first| first == everyday::textbook::CHILD) {
        return Box::pin(everyday::textbook::relay()).await;
    }
    if std::env::args().nth(1).is_some_and(|first| first == everyday::inbox::CHILD) {
        return everyday::inbox::run();
    }
    let Some(settings) = Settings::from_arguments(std::env::args().skip(1))? else {
        println!("{}", settings::help(SCENARIOS));
        return Ok(());
    };
    let known = |name: &String| SCENARIOS.iter().any(|scenario| selects(name, scenario.name));
    if let Some(unknown) = settings.scenarios.iter().find(|name| !known(name)) {
        return Err(format!("unknown scenario `{unknown}`\n\n{}", settings::help(SCENARIOS)).into());
    }
    let servers = Servers::default();
    for Scenario { name, run, .. } in SCENARIOS {
        if !settings.scenarios.is_empty() && !settings.scenarios.iter().any(|wanted| selects(wanted, name)) {
            continue;
        }
        eprintln!("== {name}");
        let machine = Machine::detect()?;
        let report = run(&settings, &servers).await?;
        results::record(name, &report, &machine, &settings)?;
    }
    Ok(())
}
