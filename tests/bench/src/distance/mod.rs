//! Throughput to a distant destination, by round-trip time, payload size and number of aggregates.

mod aws_mock;
mod pubsub_mock;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, PublishReport, Publisher};
use outbox_relay::{Ordering, RouteConfig};

use self::aws_mock::{Mock, Service};
use self::pubsub_mock::PubSubMock;
use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::kafka::Topic;
use crate::brokers::nats::Stream;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::brokers::redis::Stream as RedisStream;
use crate::brokers::webhook::Receiver;
use crate::brokers::{Destination, PIPELINED, bare_client};
use crate::defaults::pubsub::{EmulatedTopic, REQUESTS as PUBSUB_REQUESTS};
use crate::delay::DelayProxy;
use crate::relay::Drain;
use crate::report::{Case, Contestant, EVENTS_PER_SECOND, Figures, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
An embedded relay drains a backlog with default settings. It is timed from its first send to its last acknowledgement.
A proxy delays the responses. Its timer adds up to 1 ms, which no bound allows for.
The client publishes the same messages from memory, without a database or ordering.
With payloads of 30 kB, a backlog has 3,000 events, and so at most that many aggregates. PostgreSQL compresses them.";

const MOCK: &str = "\
The server is a mock in the benchmark's process, which stores nothing. The client has at most 64 requests of 10 messages
in flight. The mock has no size limit, and only the relay keeps a request to SNS within 256 KiB.";

const PUBSUB_MOCK: &str = "\
The server is a mock in the benchmark's process, which stores nothing. Both have at most 64 requests in flight. A request
has an ordered batch of one aggregate, and the client puts all of an aggregate's messages into it.";

const BATCHES: &str = "The relay sends ordered batches. The client has at most 10,000 messages in flight.";

const BOUND: &str = "the bound that order sets: one event of each aggregate per round trip";
const LIMITED_CLIENT: &str = "the client alone, with at most one message in flight for each aggregate";

/// For a destination that gets one event of an aggregate at a time.
const WITHOUT_BATCHES: [Contestant; 8] = [
    Contestant::new("relay_50", "this relay, 50 aggregates").against(&["bound_50", "client_50"]),
    Contestant::new("bound_50", BOUND),
    Contestant::new("client_50", LIMITED_CLIENT),
    Contestant::new("relay_200", "this relay, 200 aggregates").against(&["bound_200", "client_200"]),
    Contestant::new("bound_200", BOUND),
    Contestant::new("client_200", LIMITED_CLIENT),
    Contestant::new("relay_10000", "this relay, 10,000 aggregates").against(&["client_10000"]),
    Contestant::new("client_10000", "the client alone"),
];

/// For a destination that takes ordered batches, where order sets no bound.
const WITH_BATCHES: [Contestant; 6] = [
    Contestant::new("relay_50", "this relay, 50 aggregates").against(&["client_50"]),
    Contestant::new("client_50", "the client alone, 50 aggregates"),
    Contestant::new("relay_200", "this relay, 200 aggregates").against(&["client_200"]),
    Contestant::new("client_200", "the client alone, 200 aggregates"),
    Contestant::new("relay_10000", "this relay, 10,000 aggregates").against(&["client_10000"]),
    Contestant::new("client_10000", "the client alone, 10,000 aggregates"),
];

const LARGE: &str = "this relay with `with_large_batches`, which the binary sets for Kafka";

/// Only for Kafka do the binary's default limits differ from the library's.
const WITH_LARGE_BATCHES: [Contestant; 3] = [
    Contestant::new("large_50", LARGE).against(&["relay_50", "client_50"]),
    Contestant::new("large_200", LARGE).against(&["relay_200", "client_200"]),
    Contestant::new("large_10000", LARGE).against(&["relay_10000", "client_10000"]),
];

/// `--quick` runs only the first.
const WORKLOADS: [Workload; 4] = [
    Workload::new("20ms-300B", "20 ms, payloads of 300 bytes", 20, 300),
    Workload::new("20ms-30kB", "20 ms, payloads of 30 kB", 20, 30_000),
    Workload::new("1ms-300B", "1 ms, payloads of 300 bytes", 1, 300),
    Workload::new("1ms-30kB", "1 ms, payloads of 30 kB", 1, 30_000),
];

/// The largest size of a backlog's payloads.
const MAX_BYTES: usize = 90_000_000;

/// What limits the client's messages in flight. The size of the backlog follows from it.
#[derive(Debug, Clone, Copy)]
enum Limit {
    /// It sends once per aggregate and round trip, and at most this often.
    PerAggregate(usize),
    /// It sends large batches, whatever their aggregates.
    Batches,
}

impl Limit {
    fn in_flight(self, aggregates: usize) -> usize {
        match self {
            Self::PerAggregate(most) => most.min(aggregates),
            Self::Batches => 10_000,
        }
    }

    /// The events of a backlog that takes a few seconds.
    fn events(self, aggregates: usize) -> usize {
        const ROUND_TRIPS: usize = 150;

        match self {
            Self::PerAggregate(_) => (self.in_flight(aggregates) * ROUND_TRIPS).min(60_000),
            Self::Batches => 200_000,
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Workload {
    case: Case,
    round_trip: Duration,
    payload: usize,
}

impl Workload {
    const fn new(name: &'static str, about: &'static str, millis: u64, payload: usize) -> Self {
        Self { case: Case { name, about }, round_trip: Duration::from_millis(millis), payload }
    }
}

pub(crate) async fn sqs(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new("A distant mock of SQS", format!("{ABOUT}\n{MOCK}"));
    let create = async |delay: Duration| Mock::start(Service::Sqs, delay).await;
    compare(settings, servers, report, &WITHOUT_BATCHES, Limit::PerAggregate(PIPELINED), create).await
}

pub(crate) async fn sns(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new("A distant mock of SNS", format!("{ABOUT}\n{MOCK}"));
    let create = async |delay: Duration| Mock::start(Service::Sns, delay).await;
    compare(settings, servers, report, &WITHOUT_BATCHES, Limit::PerAggregate(PIPELINED), create).await
}

pub(crate) async fn rabbitmq(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new("Distant RabbitMQ", format!("{ABOUT}\nThe queue is a durable classic queue."));
    let broker = servers.rabbitmq()?;
    let create = async |delay: Duration| -> Outcome<(Queue, DelayProxy)> {
        let (url, proxy) = through_proxy(&broker.url(), delay).await?;
        Ok((Queue::create_at(&url, broker, Kind::Classic).await?, proxy))
    };
    compare(settings, servers, report, &WITHOUT_BATCHES, Limit::PerAggregate(PIPELINED), create).await
}

pub(crate) async fn nats(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new("Distant NATS", format!("{ABOUT}\nThe stream does not accept ordered batches."));
    let server = servers.nats()?;
    let create = async |delay: Duration| -> Outcome<(Stream, DelayProxy)> {
        let (url, proxy) = through_proxy(&server.url(), delay).await?;
        Ok((Stream::create_at(url, server).await?, proxy))
    };
    compare(settings, servers, report, &WITHOUT_BATCHES, Limit::PerAggregate(PIPELINED), create).await
}

pub(crate) async fn webhook(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new("A distant webhook", format!("{ABOUT}\nBoth have at most 32 requests in flight."));
    let create = async |delay: Duration| -> Outcome<(Receiver, DelayProxy)> {
        let mut receiver = Receiver::start()?;
        let (url, proxy) = through_proxy(&receiver.url, delay).await?;
        receiver.url = url;
        Ok((receiver, proxy))
    };
    let limit = Limit::PerAggregate(outbox_webhook::DEFAULT_MAX_IN_FLIGHT);
    compare(settings, servers, report, &WITHOUT_BATCHES, limit, create).await
}

pub(crate) async fn pubsub(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new("A distant mock of Pub/Sub", format!("{ABOUT}\n{PUBSUB_MOCK}"));
    let mock = PubSubMock::start().await?;
    let create = async |delay: Duration| -> Outcome<(EmulatedTopic, DelayProxy)> {
        let (url, proxy) = through_proxy(&mock.url, delay).await?;
        Ok((EmulatedTopic::create(&url, None).await?, proxy))
    };
    compare(settings, servers, report, &WITH_BATCHES, Limit::PerAggregate(PUBSUB_REQUESTS), create).await
}

pub(crate) async fn redis(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let about = format!("{ABOUT}\n{BATCHES}\nThe server is Valkey with `appendfsync always`.");
    let report = Report::new("Distant Redis Streams", about);
    let server = servers.redis()?;
    let create = async |delay: Duration| -> Outcome<(RedisStream, DelayProxy)> {
        let (url, proxy) = through_proxy(&server.url(), delay).await?;
        Ok((RedisStream::connect(url, server, true).await, proxy))
    };
    compare(settings, servers, report, &WITH_BATCHES, Limit::Batches, create).await
}

pub(crate) async fn kafka(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let about = format!("{ABOUT}\n{BATCHES}\nThe broker is a single node, which is slow in its first runs.");
    let report = Report::new("Distant Kafka", about);
    let broker = servers.kafka()?;
    let create = async |delay: Duration| -> Outcome<(Topic, DelayProxy)> {
        let proxy = DelayProxy::start_for_kafka(&broker.address(), delay).await?;
        let topic = Box::pin(Topic::create_at(proxy.address().to_string(), broker)).await?;
        Ok((topic, proxy))
    };
    let contestants = [WITH_BATCHES.to_vec(), WITH_LARGE_BATCHES.to_vec()].concat();
    compare(settings, servers, report, &contestants, Limit::Batches, create).await
}

/// Runs every workload. `create` returns an empty destination behind a proxy with the given delay.
async fn compare<D: Destination>(
    settings: &Settings,
    servers: &Servers,
    mut report: Report,
    in_each_case: &[Contestant],
    limit: Limit,
    mut create: impl AsyncFnMut(Duration) -> Outcome<(D, DelayProxy)>,
) -> Outcome<Report> {
    record_postgres_version(&mut report, &servers.postgres()?).await?;

    let mut contestants = Vec::new();
    for workload in WORKLOADS.into_iter().take(if settings.quick { 1 } else { WORKLOADS.len() }) {
        for contestant in in_each_case {
            contestants.push(Contestant { case: Some(workload.case), ..*contestant });
        }
    }

    let run_one = async |contestant: Contestant| -> Outcome<Figures> {
        let workload = WORKLOADS.into_iter().find(|workload| Some(workload.case) == contestant.case);
        let Workload { round_trip, payload, .. } = workload.ok_or("unknown case")?;
        let (sender, aggregates) = contestant.name.split_once('_').ok_or("unknown contestant")?;
        let aggregates: u16 = aggregates.parse()?;
        if sender == "bound" {
            return Ok(vec![(EVENTS_PER_SECOND, f64::from(aggregates) / round_trip.as_secs_f64())]);
        }

        let in_flight = limit.in_flight(usize::from(aggregates));
        let events = limit.events(usize::from(aggregates)).min(MAX_BYTES / payload);
        let events = settings.events(i64::try_from(events)?);
        let backlog = Backlog { events, aggregates: i64::from(aggregates), payload };

        let (destination, _proxy) = create(round_trip).await?;
        let figures = if sender == "client" {
            bare_client(&destination, in_flight, servers, &backlog).await?
        } else {
            let drain = Drain { servers, settings, backlog, ordering: Ordering::Aggregate };
            let route = if sender == "large" { drain.route().with_large_batches() } else { drain.route() };
            Box::pin(relay(&destination, drain, route)).await?
        };
        destination.finish(events).await?;
        Ok(figures)
    };
    Box::pin(report.run_rounds_by_case(settings, contestants, run_one)).await?;
    Ok(report)
}

/// Drains the backlog. The rate leaves out the relay's start and its last deletion, which would distort a short run.
async fn relay(destination: &impl Destination, drain: Drain<'_>, route: RouteConfig) -> Outcome<Figures> {
    let publisher = Arc::new(Timed { inner: destination.publisher()?, span: Mutex::default() });
    let timed = Arc::<Timed>::clone(&publisher);
    let mut figures = Box::pin(drain.run_over(drain.store()?, route, timed, destination.broker())).await?;

    let span = publisher.span().ok_or("nothing was published")?;
    let rate = drain.backlog.events as f64 / (span.end - span.start).as_secs_f64();
    figures.retain(|(measure, _)| *measure != EVENTS_PER_SECOND);
    figures.insert(0, (EVENTS_PER_SECOND, rate));
    Ok(figures)
}

/// Starts a proxy for the loopback server in `url`, and returns the URL that goes through it.
async fn through_proxy(url: &str, delay: Duration) -> Outcome<(String, DelayProxy)> {
    let authority = url.split('/').nth(2).ok_or("the URL names no server")?;
    let server = authority.rsplit_once('@').map_or(authority, |(_, server)| server);

    let proxy = DelayProxy::start(server.parse()?, delay).await?;
    Ok((url.replace(server, &proxy.address().to_string()), proxy))
}

/// Notes when a publisher's calls start and end, and changes nothing about them.
#[derive(Debug)]
struct Timed {
    inner: Arc<dyn Publisher>,
    span: Mutex<Option<Span>>,
}

/// From the start of the first call to the end of the last.
#[derive(Debug, Clone, Copy)]
struct Span {
    start: Instant,
    end: Instant,
}

impl Timed {
    fn span(&self) -> Option<Span> {
        *self.span.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_call(&self, started: Instant) {
        let mut span = self.span.lock().unwrap_or_else(PoisonError::into_inner);
        let start = span.map_or(started, |earlier| earlier.start.min(started));
        *span = Some(Span { start, end: Instant::now() });
    }
}

#[async_trait]
impl Publisher for Timed {
    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let started = Instant::now();
        let report = self.inner.publish(events).await;
        self.record_call(started);
        report
    }

    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.inner)
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.inner.accepts_ordered_batches(event)
    }
}
