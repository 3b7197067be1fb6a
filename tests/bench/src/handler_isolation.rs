//! The latency of one handler while another is down and a third is slow.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use outbox_consumer::{Consumer, Context, HandlerResult, PgConfig, Service};
use outbox_core::wire::Unreadable;
use outbox_core::{Decode, Envelope, ErrorKind, EventId, NewEvent, Payload, PublishError, Publisher, TypeNames};
use outbox_nats::{NatsSubscriber, NatsSubscriberConfig};
use sqlx::{Connection as _, PgConnection};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::Outcome;
use crate::brokers::Destination as _;
use crate::brokers::nats::{NAME, Stream};
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
A consumer with default settings has three handlers: one returns `Unavailable`, one takes 2 s, and one returns at once.
Events for the quick one are published to NATS JetStream one at a time. Latency runs from the publish to the handler's call.";

const CONTESTANTS: [Contestant; 2] = [
    Contestant::new("usual", "only the quick handler has events"),
    Contestant::new("troubled", "1,000 events wait for each of the other two").against(&["usual"]),
];

const MEDIAN: Measure = Measure::new("median_ms", "median, ms");
const LONGEST: Measure = Measure::new("longest_ms", "longest, ms");
const DEAD_CALLS: Measure = Measure::new("dead_calls_per_second", "calls/s of the dead handler");

const WAITING: u32 = 1_000;
const SAMPLES: u32 = 200;
const MAX_LATENCY: Duration = Duration::from_secs(60);
const RESET: &str = "DROP SCHEMA IF EXISTS inbox, consumer_bench CASCADE";

const DEAD: &str = "order.mailed";
const SLOW: &str = "order.exported";
const QUICK: &str = "order.placed";

/// Defines an event whose payload is ignored.
macro_rules! event {
    ($name:ident, $event_type:expr) => {
        struct $name;

        impl Decode for $name {
            fn type_names() -> Vec<TypeNames> {
                vec![("order", $event_type)]
            }

            fn decode(_: TypeNames, _: &[u8]) -> Result<Self, Unreadable> {
                Ok(Self)
            }
        }
    };
}

event!(Mailed, DEAD);
event!(Exported, SLOW);
event!(Placed, QUICK);

#[derive(Default)]
struct Calls {
    dead: AtomicU32,
    quick: Notify,
}

async fn dead(_: Mailed, cx: &mut Context<Arc<Calls>>) -> HandlerResult {
    cx.state().dead.fetch_add(1, Relaxed);
    Err(PublishError::new(ErrorKind::Unavailable, "the mail API is down").into())
}

async fn slow(_: Exported, _: &mut Context<Arc<Calls>>) -> HandlerResult {
    // tidy: simulates the handler's work.
    sleep(Duration::from_secs(2)).await;
    Ok(())
}

async fn quick(_: Placed, cx: &mut Context<Arc<Calls>>) -> HandlerResult {
    cx.state().quick.notify_one();
    Ok(())
}

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Handler isolation", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    let run_one =
        async |name: &'static str| Box::pin(consume(servers, if name == "usual" { 0 } else { WAITING })).await;
    report.run_rounds(&settings.with_default_rounds(1), CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

async fn consume(servers: &Servers, waiting: u32) -> Outcome<Figures> {
    let database = servers.postgres()?;
    sqlx::raw_sql(RESET).execute(&mut PgConnection::connect(&database).await?).await?;
    let stream = Stream::create(servers.nats()?).await?;
    let publisher = stream.publisher()?;
    publish(&*publisher, DEAD, waiting).await?;
    publish(&*publisher, SLOW, waiting).await?;

    let calls = Arc::new(Calls::default());
    let subscriber = NatsSubscriber::connect(NatsSubscriberConfig::new(servers.nats()?.url(), NAME, "bench"))?;
    let consumer = Consumer::builder_with_state("bench", PgConfig::new(database), subscriber, Arc::clone(&calls));
    let service = Service::builder().consumer(consumer.handle(dead).handle(slow).handle(quick)).build()?;
    let done = CancellationToken::new();
    let measuring = async {
        let figures = measure(&*publisher, &calls).await;
        done.cancel();
        figures
    };
    let (ended, figures) = tokio::join!(Box::pin(service.run(done.cancelled())), measuring);
    ended?;
    let figures = figures?;
    stream.finish(i64::from(2 * waiting + 1 + SAMPLES)).await?;
    Ok(figures)
}

async fn measure(publisher: &dyn Publisher, calls: &Calls) -> Outcome<Figures> {
    // The first event also waits for the consumer to start and to receive the backlog.
    latency(publisher, calls).await?;
    let started = Instant::now();
    calls.dead.store(0, Relaxed);
    let mut latencies = Vec::new();
    for _ in 0..SAMPLES {
        // tidy: random gaps keep the events out of step with the consumer's timers.
        sleep(Duration::from_millis(fastrand::u64(50..150))).await;
        latencies.push(latency(publisher, calls).await?.as_secs_f64() * 1_000.0);
    }
    latencies.sort_by(f64::total_cmp);
    Ok(vec![
        (MEDIAN, latencies[latencies.len() / 2]),
        (LONGEST, latencies[latencies.len() - 1]),
        (DEAD_CALLS, f64::from(calls.dead.load(Relaxed)) / started.elapsed().as_secs_f64()),
    ])
}

async fn latency(publisher: &dyn Publisher, calls: &Calls) -> Outcome<Duration> {
    let started = Instant::now();
    publish(publisher, QUICK, 1).await?;
    let called = timeout(MAX_LATENCY, calls.quick.notified()).await;
    called.map_err(|_| format!("the quick handler was not called within {MAX_LATENCY:?}"))?;
    Ok(started.elapsed())
}

/// Publishes events that each have an aggregate of their own.
async fn publish(publisher: &dyn Publisher, event_type: &str, count: u32) -> Outcome {
    let event = |number: u32| {
        let id = Uuid::now_v7();
        let event = NewEvent::new("order", id.to_string(), event_type, Payload::raw_json("{}"));
        Envelope::new(number.into(), EventId::from_uuid(id), event)
    };
    let events: Vec<_> = (1..=count).map(event).collect();
    for outcome in publisher.publish(&events).await.into_outcomes(events.len()) {
        outcome?;
    }
    Ok(())
}
