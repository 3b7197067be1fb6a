//! Which tests need which servers and tools. A run fails if a test uses one that is not declared here.

use outbox_services::{Result, browser, drivers, frameworks, install, nats, orms, postgres};

use super::scope::Scope;
use crate::progress;

pub(super) struct Need {
    /// The name that tests pass to `outbox_services::require`.
    pub(super) key: &'static str,
    pub(super) source: Source,
    /// What must be on the machine.
    pub(super) prerequisite: &'static str,
    pub(super) tests: Scope,
}

pub(super) enum Source {
    Postgres,
    /// The run's PostgreSQL, if it has at least this major version.
    PostgresSince(u32),
    /// The shared server with this key in `BROKERS`.
    Broker(&'static str),
    /// The binaries of a workspace package.
    Binaries(&'static str),
    /// Programs that must be on the `PATH`, and a function that installs the rest into the cache.
    Tool(&'static [&'static str], fn() -> Result<()>),
    /// A server that cannot be downloaded, and a function that finds it on the machine.
    Installed(fn() -> Result<()>),
}

const CONSUMER: &str = "outbox-consumer::it";
const END_TO_END: &str = "outbox-tests::it";
const EXAMPLES: &str = "outbox-examples::it";
const KAFKA: &str = "outbox-kafka::it";
const LAUNCHERS: &str = "outbox-services::it";
const PG: &str = "outbox-pg::it";
const RELAY: &str = "outbox-relay::it";

const PYTHON: &str = "Python 3.10 or later with pip";
const NODE: &str = "Node.js 20 or later with npm";

pub(super) static NEEDS: &[Need] = &[
    Need {
        key: "pg",
        source: Source::Postgres,
        prerequisite: "PostgreSQL 14 or later",
        tests: Scope(&[
            ("outbox-pg", "db::cache::* db::primary::* db::session::* inbox::pool::* store::settle::*"),
            (PG, "*"),
            ("outbox-relay", "source::simulation::conformance::*"),
            (RELAY, "cli::*"),
            (CONSUMER, "*"),
            (KAFKA, "relay_config::*"),
            (LAUNCHERS, "postgres::*"),
            (EXAMPLES, "*"),
            ("outbox-examples::bin/axum-service", "*"),
            (END_TO_END, "*"),
        ]),
    },
    Need {
        key: "pg-15",
        source: Source::PostgresSince(15),
        prerequisite: "`--pg 15` or later",
        tests: Scope(&[(END_TO_END, "database::server_settings::icu_*")]),
    },
    Need {
        key: "pg-17",
        source: Source::PostgresSince(17),
        prerequisite: "`--pg 17` or later",
        tests: Scope(&[(
            PG,
            "unusual_rows::*transaction_timeout wal::setup::transaction_timeout_* wal::health::absent_*",
        )]),
    },
    Need {
        key: "pg-18",
        source: Source::PostgresSince(18),
        prerequisite: "`--pg 18`",
        tests: Scope(&[(PG, "wal::failover::failover_before_*")]),
    },
    Need {
        key: "pg-15-and-18",
        source: Source::Tool(&[], || {
            let find = |major| postgres::Binaries::find(Some(major)).map(drop);
            [15, 18]
                .into_iter()
                .try_for_each(|major| find(major).or_else(|_| install::postgres(major, &progress).map(drop)))
        }),
        prerequisite: "micromamba, or PostgreSQL 15 and 18",
        tests: Scope(&[(END_TO_END, "manual::blue_green::*")]),
    },
    Need {
        key: "citus",
        source: Source::Installed(|| postgres::Binaries::with_citus().map(drop)),
        prerequisite: "Citus 11 or later",
        tests: Scope(&[(END_TO_END, "database::citus::*")]),
    },
    Need {
        key: "relay",
        source: Source::Binaries("outbox-relay"),
        prerequisite: "the relay binary",
        tests: Scope(&[(KAFKA, "relay_config::*"), (EXAMPLES, "*"), (END_TO_END, "*")]),
    },
    Need {
        key: "examples",
        source: Source::Binaries("outbox-examples"),
        prerequisite: "the sample applications",
        tests: Scope(&[(END_TO_END, "manual::*")]),
    },
    Need {
        key: "amqp",
        source: Source::Broker("rabbitmq"),
        prerequisite: "RabbitMQ, micromamba or apt-get",
        tests: Scope(&[
            ("outbox-rabbitmq::it", "*"),
            (LAUNCHERS, "rabbitmq::*"),
            (
                END_TO_END,
                "*rabbitmq* brokers::formats::* chaos::* consumers::conformance::missing_* \
                 database::failover::* delivery::large_events::* delivery::names_and_ids::* delivery::routes::* \
                 failures::* manual::* operations::* ownership::* security::secrets::* !chaos::broken_replicas::*",
            ),
        ]),
    },
    Need {
        key: "nats",
        source: Source::Broker("nats"),
        prerequisite: "nats-server 2.14 or later, or Python with pip",
        tests: Scope(&[
            ("outbox-nats::it", "*"),
            (RELAY, "cli::init::*nats*"),
            (LAUNCHERS, "nats::*"),
            (
                END_TO_END,
                "*nats* manual::walkthrough::tutorial_* \
                 brokers::production::* chaos::* consumers::conformance::missing_* delivery::routes::* \
                 outboxes::chaos::*",
            ),
        ]),
    },
    Need {
        key: "nats-2.9",
        source: Source::Tool(&[], || {
            nats::Binary::find(nats::Version::Old)
                .map(drop)
                .or_else(|_| nats::download(nats::Version::Old, &progress).map(drop))
        }),
        prerequisite: "Debian 12, or nats-server 2.9 on the PATH",
        tests: Scope(&[
            ("outbox-nats::it", "* !conformance::new_server::*"),
            (LAUNCHERS, "nats::*"),
            (END_TO_END, "*old_nats*"),
        ]),
    },
    Need {
        key: "nats-2.11",
        source: Source::Tool(&[], || nats::Binary::pinned("2.11.11").map(drop)),
        prerequisite: PYTHON,
        tests: Scope(&[(END_TO_END, "brokers::production::*")]),
    },
    Need {
        key: "kafka",
        source: Source::Broker("kafka"),
        prerequisite: "JDK 17 or later and Maven",
        tests: Scope(&[
            (KAFKA, "*"),
            (LAUNCHERS, "kafka::*"),
            (END_TO_END, "*kafka* *debezium* chaos::* !chaos::broken_replicas::* consumers::conformance::missing_*"),
        ]),
    },
    Need {
        key: "redis",
        source: Source::Broker("redis"),
        prerequisite: "valkey-server, redis-server 7 or later, or micromamba",
        tests: Scope(&[
            ("outbox-redis::it", "*"),
            (LAUNCHERS, "redis::*"),
            (END_TO_END, "*redis* consumers::conformance::missing_*"),
        ]),
    },
    Need {
        key: "sqs",
        source: Source::Broker("sqs"),
        prerequisite: NODE,
        tests: Scope(&[
            ("outbox-sqs::it", "*"),
            (LAUNCHERS, "sqs::*"),
            (END_TO_END, "*sqs* *sns* consumers::conformance::missing_*"),
        ]),
    },
    Need {
        key: "sns",
        source: Source::Broker("sns"),
        prerequisite: PYTHON,
        tests: Scope(&[
            ("outbox-sns::it", "*"),
            ("outbox-sqs::it", "outages::*"),
            (LAUNCHERS, "sqs::*"),
            (END_TO_END, "*sns* failures::outages::*sqs*"),
        ]),
    },
    Need {
        key: "pgbouncer",
        source: Source::Tool(&[], || install::pgbouncer(&progress).map(drop)),
        prerequisite: "PgBouncer or apt-get",
        tests: Scope(&[
            (LAUNCHERS, "*pooler*"),
            (CONSUMER, "*pooler*"),
            (END_TO_END, "*pooler* ownership::crash_detection::*"),
        ]),
    },
    Need {
        key: "faketime",
        source: Source::Tool(&[], || install::faketime(&progress).map(drop)),
        prerequisite: "Linux with libfaketime or apt-get",
        tests: Scope(&[(END_TO_END, "ownership::clock_skew::*")]),
    },
    Need {
        key: "promtool",
        source: Source::Tool(&[], || install::promtool(&progress).map(drop)),
        prerequisite: "Prometheus or apt-get",
        tests: Scope(&[(END_TO_END, "operations::metrics::* operations::problems::*")]),
    },
    Need {
        key: "curl",
        source: Source::Tool(&["curl"], || Ok(())),
        prerequisite: "curl",
        tests: Scope(&[(END_TO_END, "manual::walkthrough::*")]),
    },
    Need {
        key: "systemd-analyze",
        source: Source::Tool(&["systemd-analyze"], || Ok(())),
        prerequisite: "systemd",
        tests: Scope(&[("xtask::bin/xtask", "tidy::deploy::*")]),
    },
    Need {
        key: "cloudevents-sdk",
        source: Source::Tool(&["python3"], || install::cloudevents_sdk(&progress).map(drop)),
        prerequisite: PYTHON,
        tests: Scope(&[
            (CONSUMER, "*python_sdk*"),
            ("outbox-core::it", "independent_reader::*"),
            ("outbox-rabbitmq::it", "cloudevents::*"),
            (END_TO_END, "brokers::formats::*"),
        ]),
    },
    Need {
        key: "python",
        source: Source::Tool(&["python3"], || drivers::psycopg(&progress).map(drop)),
        prerequisite: PYTHON,
        tests: Scope(&[(END_TO_END, "*python* manual::walkthrough::tutorial_*")]),
    },
    Need {
        key: "node",
        source: Source::Tool(&["node"], || drivers::node_pg(&progress).map(drop)),
        prerequisite: NODE,
        tests: Scope(&[(END_TO_END, "manual::producers::node_* consumers::source::*node*")]),
    },
    Need {
        key: "java",
        source: Source::Tool(&["java"], || drivers::jdbc(&progress).map(drop)),
        prerequisite: "JDK 17 or later",
        tests: Scope(&[(END_TO_END, "manual::producers::java_*")]),
    },
    Need {
        key: "hibernate",
        source: Source::Tool(&["javac"], || orms::hibernate(&progress).map(drop)),
        prerequisite: "JDK 17 or later and Maven",
        tests: Scope(&[(END_TO_END, "adopt::live::orms::*hibernate*")]),
    },
    Need {
        key: "django",
        source: Source::Tool(&["python3"], || orms::django(&progress).map(drop)),
        prerequisite: PYTHON,
        tests: Scope(&[(END_TO_END, "adopt::live::orms::*django*")]),
    },
    Need {
        key: "nestjs",
        source: Source::Tool(&["node"], || frameworks::nestjs(&progress).map(drop)),
        prerequisite: NODE,
        tests: Scope(&[(END_TO_END, "frameworks::nestjs_*")]),
    },
    Need {
        key: "celery",
        source: Source::Tool(&["python3"], || frameworks::celery(&progress).map(drop)),
        prerequisite: PYTHON,
        tests: Scope(&[(END_TO_END, "frameworks::celery_*")]),
    },
    Need {
        key: "faststream",
        source: Source::Tool(&["python3"], || frameworks::faststream(&progress).map(drop)),
        prerequisite: PYTHON,
        tests: Scope(&[(END_TO_END, "frameworks::faststream_*")]),
    },
    Need {
        key: "spring",
        source: Source::Tool(&["javac"], || frameworks::spring(&progress).map(drop)),
        prerequisite: "JDK 17 or later and Maven",
        tests: Scope(&[(END_TO_END, "frameworks::spring_*")]),
    },
    Need {
        key: "watermill",
        source: Source::Tool(&[], || frameworks::watermill(&progress).map(drop)),
        prerequisite: "micromamba, or Go 1.25 or later",
        tests: Scope(&[(END_TO_END, "frameworks::watermill_*")]),
    },
    Need {
        key: "node-orms",
        source: Source::Tool(&["node"], || frameworks::node_orms(&progress).map(drop)),
        prerequisite: NODE,
        tests: Scope(&[(END_TO_END, "frameworks::orms::*")]),
    },
    Need {
        key: "browser",
        source: Source::Tool(&["node"], || browser::playwright(&progress).map(drop)),
        prerequisite: NODE,
        tests: Scope(&[(RELAY, "cli::console::*"), (EXAMPLES, "*browser*")]),
    },
    Need {
        key: "helm",
        source: Source::Tool(&[], || install::kubernetes_tools(&progress).map(drop)),
        prerequisite: "micromamba, or helm and kubectl",
        tests: Scope(&[(RELAY, "cli::helm_pods::* cli::kubernetes::*")]),
    },
    Need {
        key: "kubernetes-validate",
        source: Source::Tool(&["python3"], || install::kubernetes_schemas(&progress).map(drop)),
        prerequisite: PYTHON,
        tests: Scope(&[(RELAY, "cli::helm_pods::* cli::kubernetes::*")]),
    },
    Need {
        key: "docker-compose",
        source: Source::Tool(&[], || install::compose(&progress).map(drop)),
        prerequisite: "micromamba, or docker-compose",
        tests: Scope(&[(RELAY, "cli::deploy::compose_*")]),
    },
];
