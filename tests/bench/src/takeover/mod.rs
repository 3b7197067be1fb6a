//! The longest wait of an event while one of two consuming replicas is killed, frozen or replaced.

mod native;
pub(crate) mod replica;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use outbox_fixtures::subscription::Subscription;
use outbox_services::sqs::{self, Emulator};
use outbox_services::{ServiceError, install, redis};
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use self::replica::Replica;
use crate::Outcome;
use crate::backlog::Backlog;
use crate::consumer::publish;
use crate::report::{Case, Contestant, Measure, Report};
use crate::servers::{Servers, nats_binary, progress, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
Two replicas share a subscription under steady load, and the older one is disrupted. Each figure is the longest time from an
event's publication until a handler first sees it. A killed replica restarts after 2 s. A deploy replaces both replicas in turn, and
stops each 2 s after its successor has started.

The session, acknowledgement, visibility and idle timeouts and the lease are all 6 s, and RabbitMQ's heartbeat is 2 s. The native
client acknowledges each message and has no database. On NATS and Redis it keeps no order.";

const BROKERS: [Case; 5] = [
    Case { name: "kafka", about: "Kafka, three partitions" },
    Case { name: "nats", about: "NATS JetStream" },
    Case { name: "rabbitmq-quorum", about: "RabbitMQ, a quorum queue with a single active consumer" },
    Case { name: "redis", about: "Valkey" },
    Case { name: "sqs", about: "an SQS emulator, FIFO" },
];
const CONTESTANTS: [Contestant; 2] =
    [Contestant::new("consumer", "`outbox-consumer`"), Contestant::new("native", "the broker's client library")];

const KILL: Measure = Measure::new("kill_seconds", "kill, s");
const FREEZE: Measure = Measure::new("freeze_seconds", "freeze, s");
const DEPLOY: Measure = Measure::new("deploy_seconds", "deploy, s");
const INCIDENTS: [Measure; 3] = [KILL, FREEZE, DEPLOY];

/// The time after which every party takes a silent replica for dead.
const TIMEOUT: Duration = Duration::from_secs(6);
const RATE: u32 = 20;
const AGGREGATES: i64 = 30;
const FROZEN: Duration = Duration::from_secs(20);
const OVERLAP: Duration = Duration::from_secs(2);
/// How long replicas run undisturbed before and after an incident.
const CALM: Duration = Duration::from_secs(8);
const DEADLINE: Duration = Duration::from_secs(150);

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let (mut report, url) = (Report::new("Takeover", ABOUT), servers.postgres()?);
    let rounds = settings.with_default_rounds(1).rounds();
    record_postgres_version(&mut report, &url).await?;
    report.record_setting("events/s", RATE);
    report.record_setting("aggregates", AGGREGATES);
    report.record_setting("freeze seconds", FROZEN.as_secs());
    report.record_setting("rounds", rounds);
    for case in BROKERS {
        let contestants = CONTESTANTS.map(|contestant| Contestant { case: Some(case), ..contestant });
        if !contestants[0].is_selected(settings) {
            continue;
        }
        block_in_place(|| install_broker(case.name))?;

        let mut runs = [Vec::new(), Vec::new()];
        for _ in 0..rounds {
            // The load is light, so all incidents run at once, each on its own subscription.
            let mut waits = Vec::new();
            for contestant in &contestants {
                for incident in INCIDENTS {
                    let subscription = Subscription::provision(case.name).await;
                    waits.push(Box::pin(longest_wait(contestant.name, subscription, &url, incident)));
                }
            }
            let waits = timeout(DEADLINE, try_join_all(waits)).await.map_err(|_| "an event did not arrive")??;
            eprintln!("{}: {waits:.1?}", case.name);
            for (runs, waits) in runs.iter_mut().zip(waits.chunks(INCIDENTS.len())) {
                runs.push(INCIDENTS.into_iter().zip(waits.iter().copied()).collect());
            }
        }
        report.results.extend(contestants.into_iter().zip(runs));
    }
    Ok(report)
}

/// Downloads one of [`BROKERS`] unless it is installed. A [`Subscription`] only starts it.
fn install_broker(name: &str) -> Result<(), ServiceError> {
    match name {
        "kafka" => install::kafka(&progress).map(drop),
        "nats" => nats_binary().map(drop),
        "rabbitmq-quorum" => install::rabbitmq(&progress).map(drop),
        "redis" => redis::download(&progress).map(drop),
        _ => sqs::install(Emulator::Fauxqs, &progress).map(drop),
    }
}

/// The events in flight.
#[derive(Default)]
struct Waits {
    sent: BTreeMap<i64, Instant>,
    /// `None` until an event has arrived.
    longest: Option<Duration>,
}

async fn longest_wait(kind: &str, subscription: Subscription, database: &str, incident: Measure) -> Outcome<f64> {
    let (arrivals, mut arrived) = mpsc::channel(1_000);
    let start = || Replica::start(kind, &subscription, database, arrivals.clone());
    let waits = RefCell::new(Waits::default());
    let send = async {
        let (publisher, mut ticks) = (subscription.publisher(), interval(Duration::from_secs(1) / RATE));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let events = i64::from(RATE) * i64::try_from(DEADLINE.as_secs())?;
        for event in (Backlog { events, aggregates: AGGREGATES, payload: 100 }).envelopes() {
            ticks.tick().await;
            waits.borrow_mut().sent.insert(event.id, Instant::now());
            publish(&*publisher, &[event]).await?;
        }
        Err("the load ended too early".into())
    };
    let receive = async {
        while let Some(number) = arrived.recv().await {
            let mut waits = waits.borrow_mut();
            waits.longest = waits.longest.max(waits.sent.remove(&number).map(|at| at.elapsed()));
        }
    };
    let catch_up = async || {
        let now = Instant::now();
        while waits.borrow().longest.is_none() || waits.borrow().sent.values().any(|sent| *sent < now) {
            // tidy: the polling interval
            sleep(Duration::from_millis(50)).await;
        }
    };
    let disrupt = async {
        let mut replicas = vec![start()?];
        catch_up().await;
        replicas.push(start()?);
        // tidy: the replicas divide the work
        sleep(CALM).await;
        catch_up().await;
        waits.borrow_mut().longest = None;
        apply(incident, &mut replicas, start).await?;
        // tidy: late effects count too
        sleep(CALM).await;
        catch_up().await;
        Ok(waits.borrow().longest.unwrap_or_default().as_secs_f64())
    };
    tokio::select! {
        result = send => result,
        result = disrupt => result,
        () = receive => Err("the replicas have exited".into()),
    }
}

async fn apply(incident: Measure, replicas: &mut Vec<Replica>, start: impl Fn() -> Outcome<Replica>) -> Outcome {
    if incident == KILL {
        replicas[0].signal("KILL")?;
        // tidy: the time that a restart takes
        sleep(OVERLAP).await;
        replicas.push(start()?);
    } else if incident == FREEZE {
        replicas[0].signal("STOP")?;
        // tidy: the length of the incident
        sleep(FROZEN).await;
        replicas[0].signal("CONT")?;
    } else {
        for _ in 0..replicas.len() {
            replicas.push(start()?);
            // tidy: the time until a new replica counts as ready
            sleep(OVERLAP).await;
            replicas.remove(0).stop().await?;
        }
    }
    Ok(())
}
