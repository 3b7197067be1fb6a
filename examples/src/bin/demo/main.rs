//! The demo: `cargo xtask demo`, or `demo --help`.

mod args;
mod broker;
#[cfg(feature = "webhook")]
mod console;
mod malformed;
mod relay;
mod report;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use clap::Parser as _;
use outbox_examples::consumer::{Arrivals, Destination, Failure};
use outbox_examples::legacy_outbox;
use outbox_examples::orders::create_table;
use outbox_examples::writers::{self, Journal, Load, Table};
use outbox_testkit::services::postgres::{self, Options, Postgres};
use outbox_testkit::services::process::HANG_GUARD;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection as _, PgConnection, PgPool};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

use self::args::Args;
use self::relay::{Relay, Target, WINDOW};
use self::report::{Results, report};

/// The number of concurrent writers: enough to contend for the same order, but well below PostgreSQL's default
/// `max_connections`.
const WRITERS: usize = 40;
const WRITER_CONNECTIONS: u32 = 40;

/// Enough orders that writers contend only occasionally.
const ORDERS: i64 = 400;

/// How often progress is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The demo fails if nothing is committed or received for this long.
const STALL_TIMEOUT: Duration = HANG_GUARD;

fn main() -> ExitCode {
    let args = Args::parse();
    match run(&args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            eprintln!("demo: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<bool, Failure> {
    let started = Instant::now();
    // Declared before the runtime, so that the server and the database are dropped after every task that uses them.
    let (server, database);
    let url = if args.capture {
        server = Postgres::start(Options::default().with_setting("wal_level", "logical"))?;
        print_progress(started, "PostgreSQL started with wal_level = logical");
        server.url()
    } else {
        database = postgres::test_database("demo")?;
        print_progress(started, &format!("database {}", database.name));
        database.url.clone()
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let stopped = tokio::select! {
            outcome = with_broker(args, &url, started) => return outcome,
            interrupted = tokio::signal::ctrl_c() => { interrupted?; "interrupted" }
            _ = terminate.recv() => "asked to stop",
        };
        // A signal is the only way to end `--ui`, so in that mode it counts as success.
        if args.ui { Ok(true) } else { Err(stopped.into()) }
    })
}

async fn with_broker(args: &Args, database: &str, started: Instant) -> Result<bool, Failure> {
    if args.ui {
        #[cfg(feature = "webhook")]
        match console::run(database, args.seed).await? {}
        #[cfg(not(feature = "webhook"))]
        return Err("--ui needs the `webhook` feature; run `cargo xtask demo --ui`".into());
    }
    let micros = std::time::UNIX_EPOCH.elapsed()?.as_micros();
    let Some(destination) = args.broker.create(&format!("outbox-demo-{}-{micros}", std::process::id())).await? else {
        print_progress(started, "broker: none, the relay writes JSON lines to its standard output");
        return demo(args, database, None, started).await;
    };
    print_progress(started, &format!("broker: {}, {}", args.broker.name(), destination.describe()));
    let outcome = demo(args, database, Some(destination.as_ref()), started).await;
    let removed = destination.remove().await;
    let passed = outcome?;
    removed?;
    Ok(passed)
}

async fn demo(
    args: &Args,
    database: &str,
    destination: Option<&dyn Destination>,
    started: Instant,
) -> Result<bool, Failure> {
    let settings = destination.map(Destination::settings).unwrap_or_default();
    let target = Target { broker: args.broker, settings };
    let arrivals = Arrivals::default();
    let mut relay =
        Relay::prepare(database, &target, args.custom_relay, usize::from(args.kill), arrivals.clone()).await?;
    print_progress(started, "migrated");
    if args.capture {
        let mut conn = PgConnection::connect(database).await?;
        legacy_outbox::create_table(&mut conn).await?;
        relay.enable_capture(&mut conn).await?;
        print_progress(started, "capturing public.outboxevent; writers delete each row right after inserting it");
    }
    let outcome = watch(args, database, destination, &arrivals, &mut relay, started).await;
    match outcome {
        Ok(results) => {
            let passed = report(&results);
            if !passed {
                println!("\nThe relay's log ends:\n{}", relay.log_tail());
            }
            Ok(passed)
        }
        Err(failure) => Err(format!("{failure}\nThe relay's log ends:\n{}", relay.log_tail()).into()),
    }
}

/// Runs the relay, consumer and writers until all events arrive, and collects the results.
async fn watch(
    args: &Args,
    database: &str,
    destination: Option<&dyn Destination>,
    arrivals: &Arrivals,
    relay: &mut Relay,
    started: Instant,
) -> Result<Results, Failure> {
    relay.start()?;
    print_progress(
        started,
        if args.custom_relay { "relay started: custom-relay" } else { "relay started: outbox-relay run" },
    );
    let consumer = match destination {
        Some(destination) => Some(tokio::spawn(destination.consume(arrivals.clone()).await?)),
        None => None,
    };
    let pool = PgPoolOptions::new()
        .max_connections(WRITER_CONNECTIONS)
        .acquire_timeout(STALL_TIMEOUT)
        .connect(database)
        .await?;
    create_table(&mut *pool.acquire().await?).await?;
    malformed::plant(&pool).await?;
    let events = usize::try_from(args.events)?;
    let load = Load { events, writers: WRITERS, orders: ORDERS, seed: args.seed };
    let committed = Arc::new(AtomicUsize::new(0));
    print_progress(started, &format!("{WRITERS} writers over {ORDERS} orders, {events} events"));
    let table = if args.capture { Table::Legacy } else { Table::Events };
    let writers = tokio::spawn(writers::run_on(table, pool.clone(), load, Arc::clone(&committed)));
    let mut workload = Workload { writers, committed, arrivals, relay, consumer, pool: &pool, kills: 0, repaired: 0 };
    let journal = workload.until_all_arrived(events, usize::from(args.kill), started).await?;
    let (kills, repaired, consumer) = (workload.kills, workload.repaired, workload.consumer.take());
    drop(workload);
    relay.stop().await?;
    if let (Some(destination), Some(consumer)) = (destination, consumer) {
        destination.end().await?;
        tokio::time::timeout(STALL_TIMEOUT, consumer)
            .await
            .map_err(|_| "the consumer did not come to the end")???;
    }
    print_progress(started, "relay stopped, consumer has read everything");
    let left = left(&pool).await?;
    pool.close().await;
    Ok(Results {
        journal,
        arrivals: arrivals.to_vec(),
        unreadable: arrivals.unreadable(),
        left,
        repaired,
        // Each kill can truncate one line of the relay's standard output, but never a broker message.
        unreadable_allowed: if destination.is_none() { kills } else { 0 },
        kills,
        duplicates_allowed: kills * WINDOW,
    })
}

/// The writers, relay and consumer of a running demo.
struct Workload<'a> {
    writers: JoinHandle<Result<Journal, outbox_examples::orders::OrderError>>,
    committed: Arc<AtomicUsize>,
    arrivals: &'a Arrivals,
    relay: &'a mut Relay,
    consumer: Option<JoinHandle<Result<(), Failure>>>,
    pool: &'a PgPool,
    kills: usize,
    repaired: u64,
}

impl Workload<'_> {
    /// Monitors progress, repairs malformed events and performs the scheduled kills until all committed events arrive.
    async fn until_all_arrived(&mut self, events: usize, kills: usize, started: Instant) -> Result<Journal, Failure> {
        let mut journal: Option<Journal> = None;
        let (mut last, mut progressed_at, mut printed_at) = ((0, 0), Instant::now(), Instant::now());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.relay.ensure_running()?;
            if let Some(ended) = self.consumer.take_if(|consumer| consumer.is_finished()) {
                ended.await??;
                return Err("the consumer ended by itself".into());
            }
            let now = (self.committed.load(Relaxed), self.arrivals.distinct());
            if now != last {
                (last, progressed_at) = (now, Instant::now());
            } else if progressed_at.elapsed() > STALL_TIMEOUT {
                return Err(format!(
                    "nothing happened for {STALL_TIMEOUT:?}: {} committed, {} delivered",
                    now.0, now.1
                )
                .into());
            }
            if printed_at.elapsed() >= Duration::from_secs(1) {
                print_progress(started, &format!("{} committed, {} delivered", now.0, now.1));
                printed_at = Instant::now();
                self.repaired += malformed::repair(self.pool, self.relay).await?;
            }
            if self.kills < kills && now.1 >= events * (self.kills + 1) / (kills + 1) {
                self.kills += 1;
                self.relay.kill().await?;
                print_progress(started, &format!("relay killed ({} of {kills}) and started again", self.kills));
                self.relay.start()?;
            }
            if journal.is_none() && self.writers.is_finished() {
                journal = Some((&mut self.writers).await??);
                print_progress(started, "all writers are done");
            }
            if let Some(done) = journal.take_if(|journal| self.has_all(journal)) {
                return Ok(done);
            }
        }
    }

    fn has_all(&self, journal: &Journal) -> bool {
        self.arrivals.distinct() >= journal.committed.len()
            && self.arrivals.has_all(journal.committed.iter().map(|written| written.event))
    }
}

impl Drop for Workload<'_> {
    fn drop(&mut self) {
        self.writers.abort();
    }
}

/// Counts the events left in the outbox after the relay stops.
async fn left(pool: &PgPool) -> Result<i64, Failure> {
    let sql = "SELECT (SELECT count(*) FROM outbox.events) + (SELECT count(*) FROM outbox.dead_letters)";
    Ok(sqlx::query_scalar(sql).fetch_one(pool).await?)
}

fn print_progress(started: Instant, message: &str) {
    println!("{:>6.1} s  {message}", started.elapsed().as_secs_f64());
}
