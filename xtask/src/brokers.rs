//! The table of brokers. Every command derives its broker list from [`BROKERS`], so a new broker needs one entry.

use outbox_services::install;
use outbox_services::kafka::{self, Kafka};
use outbox_services::nats::{self, Nats};
use outbox_services::pubsub::{self, PubSub};
use outbox_services::rabbitmq::{self, RabbitMq};
use outbox_services::redis::{self, Redis};
use outbox_services::sqs::{self, Emulator, Sqs};

use crate::environment::variable;
use crate::launch::{Service, Started};
use crate::state::Entry;
use crate::{Outcome, database, error_text, progress};

/// A destination that has its own publisher crate.
pub(crate) struct Broker {
    /// The value of `--broker`, and the Cargo feature of the relay and the examples.
    pub(crate) name: &'static str,
    pub(crate) package: &'static str,
    /// The crate of the broker's client library. `tidy` rejects it as a dependency of builds without this broker.
    pub(crate) client: &'static str,
    pub(crate) supports_chaos: bool,
    pub(crate) has_demo: bool,
    /// `None` if the tests and the demo run the destination in-process.
    pub(crate) server: Option<Server>,
}

/// How to run a broker's server, and how the conformance page describes it.
pub(crate) struct Server {
    pub(crate) service: Service,
    /// Starts the shared server, downloading it if necessary.
    pub(crate) start: fn() -> Outcome<Started>,
    /// Downloads the binaries that tests need for private servers.
    pub(crate) install: fn() -> Outcome,
    /// If not, `install` only looks for the server, and a run without it lists its tests as not run.
    pub(crate) is_downloadable: bool,
    pub(crate) is_emulator: bool,
    pub(crate) cluster_run: Option<ClusterRun>,
    /// Returns the rows for the conformance page's table of servers.
    pub(crate) versions: fn() -> outbox_services::Result<Vec<ServerVersion>>,
}

/// A test on a three-node cluster, which the conformance page lists.
pub(crate) struct ClusterRun {
    pub(crate) product: &'static str,
    pub(crate) destination: &'static str,
    pub(crate) test: &'static str,
}

/// A server version that the tests use.
pub(crate) struct ServerVersion {
    pub(crate) product: &'static str,
    pub(crate) version: String,
    pub(crate) used_for: &'static str,
}

/// All brokers, in the order in which commands list and run them.
pub(crate) static BROKERS: &[Broker] = &[
    Broker {
        name: "rabbitmq",
        package: "outbox-rabbitmq",
        client: "lapin",
        supports_chaos: true,
        has_demo: true,
        server: Some(Server {
            service: Service {
                key: "rabbitmq",
                display_name: "RabbitMQ",
                url_variable: rabbitmq::URL_VARIABLE,
                management_url_variable: Some(rabbitmq::MANAGEMENT_URL_VARIABLE),
                stop_signal: "TERM",
            },
            start: start_rabbitmq,
            install: || install::rabbitmq(&progress).map(drop).map_err(error_text),
            is_downloadable: true,
            is_emulator: false,
            cluster_run: Some(ClusterRun {
                product: "RabbitMQ",
                destination: "Quorum queue, 3 members",
                test: "clusters::rabbitmq_survives_node_failures",
            }),
            versions: rabbitmq_versions,
        }),
    },
    Broker {
        name: "nats",
        package: "outbox-nats",
        client: "async-nats",
        supports_chaos: true,
        has_demo: true,
        server: Some(Server {
            service: Service {
                key: "nats",
                display_name: "NATS",
                url_variable: nats::URL_VARIABLE,
                management_url_variable: None,
                stop_signal: "TERM",
            },
            start: start_nats,
            install: || install_nats(nats::Version::New),
            is_downloadable: true,
            is_emulator: false,
            cluster_run: Some(ClusterRun {
                product: "NATS",
                destination: "JetStream stream, 3 replicas",
                test: "clusters::nats_survives_node_failures",
            }),
            versions: nats_versions,
        }),
    },
    Broker {
        name: "sqs",
        package: "outbox-sqs",
        client: "aws-sdk-sqs",
        supports_chaos: false,
        has_demo: true,
        server: Some(Server {
            service: Service {
                key: "sqs",
                display_name: "SQS",
                url_variable: sqs::URL_VARIABLE,
                management_url_variable: None,
                stop_signal: "TERM",
            },
            start: || start_emulator(Emulator::Fauxqs, sqs::URL_VARIABLE),
            install: || install_sqs(Emulator::Fauxqs),
            is_downloadable: true,
            is_emulator: true,
            cluster_run: None,
            versions: sqs_versions,
        }),
    },
    Broker {
        name: "sns",
        package: "outbox-sns",
        client: "aws-sdk-sns",
        supports_chaos: false,
        has_demo: true,
        server: Some(Server {
            service: Service {
                key: "sns",
                display_name: "SNS",
                url_variable: sqs::SNS_URL_VARIABLE,
                management_url_variable: None,
                stop_signal: "TERM",
            },
            start: || start_emulator(Emulator::Ministack, sqs::SNS_URL_VARIABLE),
            install: || install_sqs(Emulator::Ministack),
            is_downloadable: true,
            is_emulator: true,
            cluster_run: None,
            versions: sns_versions,
        }),
    },
    Broker {
        name: "kafka",
        package: "outbox-kafka",
        client: "krafka",
        supports_chaos: true,
        has_demo: true,
        server: Some(Server {
            service: Service {
                key: "kafka",
                display_name: "Kafka",
                url_variable: kafka::URL_VARIABLE,
                management_url_variable: None,
                stop_signal: "TERM",
            },
            start: start_kafka,
            install: install_kafka,
            is_downloadable: true,
            is_emulator: false,
            cluster_run: Some(ClusterRun {
                product: "Apache Kafka",
                destination: "3 partitions, 3 replicas, `min.insync.replicas=2`",
                test: "clusters::kafka_survives_node_failures",
            }),
            versions: kafka_versions,
        }),
    },
    Broker {
        name: "redis",
        package: "outbox-redis",
        client: "redis",
        supports_chaos: false,
        has_demo: true,
        server: Some(Server {
            service: Service {
                key: "redis",
                display_name: "Redis",
                url_variable: redis::URL_VARIABLE,
                management_url_variable: None,
                stop_signal: "TERM",
            },
            start: start_redis,
            install: install_redis,
            is_downloadable: true,
            is_emulator: false,
            cluster_run: None,
            versions: redis_versions,
        }),
    },
    Broker {
        name: "pubsub",
        package: "outbox-pubsub",
        client: "google-cloud-auth",
        supports_chaos: true,
        has_demo: false,
        server: Some(Server {
            service: Service {
                key: "pubsub",
                display_name: "Pub/Sub",
                url_variable: pubsub::URL_VARIABLE,
                management_url_variable: None,
                stop_signal: "TERM",
            },
            start: start_pubsub,
            install: || pubsub::find().map(drop).map_err(error_text),
            is_downloadable: false,
            is_emulator: true,
            cluster_run: None,
            versions: pubsub_versions,
        }),
    },
    Broker {
        name: "webhook",
        package: "outbox-webhook",
        // `tidy` forbids this crate in builds without webhooks. It cannot forbid the HTTP library instead, because the
        // AWS SDK uses that too.
        client: "outbox-webhook",
        supports_chaos: false,
        has_demo: true,
        server: None,
    },
];

/// The names of all brokers.
pub(crate) fn names() -> Vec<&'static str> {
    BROKERS.iter().map(|broker| broker.name).collect()
}

/// The names of the brokers that the demo can use.
pub(crate) fn demo_names() -> Vec<&'static str> {
    BROKERS.iter().filter(|broker| broker.has_demo).map(|broker| broker.name).collect()
}

/// The server with this key.
pub(crate) fn server(key: &str) -> Option<&'static Server> {
    servers().into_iter().find(|server| server.service.key == key)
}

/// The servers of the brokers that have one.
pub(crate) fn servers() -> Vec<&'static Server> {
    BROKERS.iter().filter_map(|broker| broker.server.as_ref()).collect()
}

/// PostgreSQL, followed by the brokers' servers.
pub(crate) fn services() -> impl Iterator<Item = &'static Service> {
    std::iter::once(&database::SERVICE).chain(servers().into_iter().map(|server| &server.service))
}

fn start_rabbitmq() -> Outcome<Started> {
    let binaries = install::rabbitmq(&progress).and_then(|_| rabbitmq::Binaries::find()).map_err(error_text)?;
    println!("RabbitMQ: starting version {} (4 to 20 s)", binaries.version());
    let node = RabbitMq::start().map_err(error_text)?;
    let environment =
        vec![(rabbitmq::URL_VARIABLE, node.url()), (rabbitmq::MANAGEMENT_URL_VARIABLE, node.management_url())];
    Ok(Started::new(environment, move || {
        let rabbitmq::Detached { processes, dir, url, management_url } = node.detach()?;
        Ok(Entry { processes, dir, url, management_url: Some(management_url), major: None })
    }))
}

fn rabbitmq_versions() -> outbox_services::Result<Vec<ServerVersion>> {
    let version = unless_external(&rabbitmq::Binaries::find()?.version(), &[rabbitmq::URL_VARIABLE]);
    Ok(vec![ServerVersion { product: "RabbitMQ", version, used_for: "`rabbitmq` variants, cluster run" }])
}

fn start_nats() -> Outcome<Started> {
    install_nats(nats::Version::New)?;
    println!("NATS: starting");
    let server = Nats::start(nats::Version::New).map_err(error_text)?;
    let environment = vec![(nats::URL_VARIABLE, server.url())];
    Ok(Started::new(environment, move || server.detach().map(Entry::from)))
}

fn install_nats(series: nats::Version) -> Outcome {
    if nats::Binary::find(series).is_err() {
        nats::download(series, &progress).map_err(error_text)?;
    }
    Ok(())
}

fn nats_versions() -> outbox_services::Result<Vec<ServerVersion>> {
    let new = unless_external(&nats::Binary::find(nats::Version::New)?.version, &[nats::URL_VARIABLE]);
    let old = nats::Binary::find(nats::Version::Old)?.version;
    Ok(vec![
        ServerVersion { product: "NATS", version: new, used_for: "`nats new server` variant, cluster run" },
        ServerVersion { product: "NATS", version: old, used_for: "`nats old server` variant" },
    ])
}

fn start_emulator(emulator: Emulator, url_variable: &'static str) -> Outcome<Started> {
    install_sqs(emulator)?;
    println!("{}: starting", emulator.name());
    let server = Sqs::start(emulator).map_err(error_text)?;
    let environment = vec![(url_variable, server.url())];
    Ok(Started::new(environment, move || server.detach().map(Entry::from)))
}

fn install_sqs(emulator: Emulator) -> Outcome {
    sqs::install(emulator, &progress).map(drop).map_err(error_text)
}

fn sqs_versions() -> outbox_services::Result<Vec<ServerVersion>> {
    let fauxqs = unless_external(Emulator::Fauxqs.version(), &[sqs::URL_VARIABLE]);
    Ok(vec![ServerVersion { product: "fauxqs (SQS emulator)", version: fauxqs, used_for: "`sqs` variants" }])
}

fn sns_versions() -> outbox_services::Result<Vec<ServerVersion>> {
    let version = unless_external(Emulator::Ministack.version(), &[sqs::SNS_URL_VARIABLE]);
    Ok(vec![ServerVersion {
        product: "MiniStack (SQS emulator)",
        version,
        used_for: "`sns` variants, SQS restart tests",
    }])
}

fn start_kafka() -> Outcome<Started> {
    install_kafka()?;
    println!("Kafka: starting (3 to 10 s)");
    let broker = Kafka::start(kafka::Options::default()).map_err(error_text)?;
    let environment = vec![(kafka::URL_VARIABLE, broker.url())];
    Ok(Started::new(environment, move || broker.detach().map(Entry::from)))
}

fn install_kafka() -> Outcome {
    install::kafka(&progress).map(drop).map_err(error_text)
}

fn kafka_versions() -> outbox_services::Result<Vec<ServerVersion>> {
    let version = unless_external(kafka::VERSION, &[kafka::URL_VARIABLE, kafka::HOME_VARIABLE]);
    Ok(vec![ServerVersion { product: "Apache Kafka", version, used_for: "`kafka` variants, cluster run" }])
}

fn start_redis() -> Outcome<Started> {
    install_redis()?;
    println!("Redis: starting Valkey");
    let server = Redis::start().map_err(error_text)?;
    let environment = vec![(redis::URL_VARIABLE, server.url())];
    Ok(Started::new(environment, move || server.detach().map(Entry::from)))
}

fn install_redis() -> Outcome {
    redis::download(&progress).map(drop).map_err(error_text)
}

fn redis_versions() -> outbox_services::Result<Vec<ServerVersion>> {
    let version = unless_external(&redis::Binary::find()?.version, &[redis::URL_VARIABLE]);
    Ok(vec![ServerVersion { product: "Valkey", version, used_for: "`redis` variants" }])
}

fn start_pubsub() -> Outcome<Started> {
    println!("Pub/Sub emulator: starting");
    let server = PubSub::start().map_err(error_text)?;
    let environment = vec![(pubsub::URL_VARIABLE, server.url())];
    Ok(Started::new(environment, move || server.detach().map(Entry::from)))
}

fn pubsub_versions() -> outbox_services::Result<Vec<ServerVersion>> {
    let version = unless_external(&pubsub::version()?, &[pubsub::URL_VARIABLE]);
    Ok(vec![ServerVersion { product: "Pub/Sub emulator", version, used_for: "`pubsub` variant" }])
}

/// Returns the installed version, or a placeholder if one of the variables in `overrides` selects another server.
fn unless_external(installed: &str, overrides: &[&str]) -> String {
    let external = overrides.iter().any(|name| variable(name).is_some());
    if external { "unknown (external server)" } else { installed }.to_owned()
}
