//! Benchmark of confirm latency and throughput for different channel counts. Run it alone on an idle machine:
//!
//! ```sh
//! cargo nextest run -p outbox-rabbitmq --release --run-ignored only --no-capture latency
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use lapin::Channel;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::FieldTable;
use outbox_core::{Envelope, Publisher};
use outbox_rabbitmq::RabbitMqPublisher;
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::rabbitmq::RabbitMq;
use outbox_testkit::services::require;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep_until};

use crate::fixture::{Broker, Kind, events, publish};

/// `MAX_CALLS`, `BATCH` and `WINDOW` equal the relay's limits on concurrent publish calls, events per call and events
/// in flight.
const MAX_CALLS: usize = 16;
const BATCH: usize = 1000;
const WINDOW: usize = 2000;
const ROUNDS: usize = 3;
const CHANNELS: [u16; 3] = [1, 4, 16];
/// Simulated network delays: a local broker, and one that is remote or has slow storage.
const DELAYS: [Duration; 2] = [Duration::ZERO, Duration::from_millis(25)];
/// An arrival rate, in events per second, that saturates any broker.
const FLOOD: u32 = 1_000_000;

#[ignore = "benchmark; needs an idle machine"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn measure_latency_and_throughput_by_channel_count() {
    let node = tokio::task::block_in_place(|| require("amqp", RabbitMq::start()));
    // Test nodes have a low memory watermark. Raise it so that a memory alarm does not distort the results.
    tokio::task::block_in_place(|| node.unblock_memory()).unwrap();
    println!("queue  delay ms  channels  p50/p95/p99 ms at 100/s  500/s                 2000/s                unpaced");
    for (kind, delay) in Kind::ALL.into_iter().flat_map(|kind| DELAYS.map(|delay| (kind, delay))) {
        let mut measured: [[Vec<Vec<Duration>>; 3]; CHANNELS.len()] = Default::default();
        let mut unpaced: [Vec<f64>; CHANNELS.len()] = Default::default();
        // Interleave the channel counts so that temporary load on the machine affects them all equally.
        for _ in 0..ROUNDS {
            for (at, channels) in CHANNELS.into_iter().enumerate() {
                let broker = Broker::bound(&node.url(), kind).await;
                let proxy = FaultProxy::start(format!("127.0.0.1:{}", node.port())).await.unwrap();
                proxy.set_mode(Mode::Latency(delay));
                let mut config = broker.config().with_channels(channels);
                config.url = proxy.url_for(&broker.url);
                let publisher = Arc::new(RabbitMqPublisher::connect(config).unwrap());
                let consumer = tokio::spawn(consume(broker.channel.clone(), broker.queue.clone()));
                drive(&publisher, 2000, FLOOD).await; // warm up to open the channels
                for (slot, (rate, count)) in [(100, 300), (500, 1500), (2000, 6000)].into_iter().enumerate() {
                    measured[at][slot].push(drive(&publisher, count, rate).await);
                }
                let started = Instant::now();
                drive(&publisher, 20_000, FLOOD).await;
                unpaced[at].push(20_000.0 / started.elapsed().as_secs_f64());
                publisher.close().await;
                consumer.abort();
                broker.close().await;
            }
        }
        for (at, channels) in CHANNELS.into_iter().enumerate() {
            let waits = measured[at].each_ref().map(|rounds| {
                let share = |percent: usize| {
                    let of = |waits: &Vec<Duration>| waits[(waits.len() - 1) * percent / 100].as_secs_f64() * 1000.0;
                    median(rounds.iter().map(of).collect())
                };
                format!("{:6.1}/{:6.1}/{:6.1}", share(50), share(95), share(99))
            });
            let rate = median(unpaced[at].clone());
            let (kind, delay) = (format!("{kind:?}"), delay.as_millis());
            println!("{kind:7} {delay:>7} {channels:>9}  {}  {rate:>8.0}/s", waits.join("  "));
        }
    }
}

/// Consumes and acknowledges messages one at a time, like a typical consumer. A queue with an active consumer confirms
/// more slowly than an idle one.
async fn consume(channel: Channel, queue: String) {
    channel.basic_qos(200, BasicQosOptions::default()).await.unwrap();
    let options = BasicConsumeOptions::default();
    let mut messages =
        channel.basic_consume(queue.into(), "measurement".into(), options, FieldTable::default()).await.unwrap();
    while let Some(message) = messages.next().await {
        message.unwrap().ack(BasicAckOptions::default()).await.unwrap();
    }
}

/// Generates `count` events at `rate` per second and publishes them as the relay does: waiting events are batched, with
/// at most [`MAX_CALLS`] calls and [`WINDOW`] events in flight. Returns the sorted latencies from arrival to confirm.
async fn drive(publisher: &Arc<RabbitMqPublisher>, count: u32, rate: u32) -> Vec<Duration> {
    let mut upcoming: VecDeque<Envelope> = events(i64::from(count)).into();
    let started = Instant::now();
    let due = |number: u32| started + Duration::from_secs_f64(f64::from(number) / f64::from(rate));
    let (mut arrived, mut out, mut waiting, mut waits) = (0, 0, VecDeque::new(), Vec::new());
    let mut calls = JoinSet::new();
    let mut pace = interval(Duration::from_millis(1));
    while !upcoming.is_empty() || !waiting.is_empty() || !calls.is_empty() {
        let now = Instant::now();
        while !upcoming.is_empty() && due(arrived) <= now {
            waiting.push_back((due(arrived), upcoming.pop_front().unwrap()));
            arrived += 1;
        }
        while calls.len() < MAX_CALLS && !waiting.is_empty() && out < WINDOW {
            let batch: Vec<_> = waiting.drain(..waiting.len().min(BATCH).min(WINDOW - out)).collect();
            out += batch.len();
            let publisher = Arc::clone(publisher);
            calls.spawn(async move {
                let (since, events): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
                let outcomes = publish(&*publisher, &events).await;
                assert!(outcomes.iter().all(Result::is_ok), "{:?}", outcomes.iter().find(|outcome| outcome.is_err()));
                since.into_iter().map(|since| since.elapsed()).collect::<Vec<_>>()
            });
        }
        tokio::select! {
            done = calls.join_next(), if !calls.is_empty() => {
                let done: Vec<Duration> = done.unwrap().unwrap();
                out -= done.len();
                waits.extend(done);
            }
            () = sleep_until(due(arrived)), if !upcoming.is_empty() && calls.len() < MAX_CALLS => {}
            _ = pace.tick() => {}
        }
    }
    waits.sort_unstable();
    waits
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values[values.len() / 2]
}
