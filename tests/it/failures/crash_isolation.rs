//! Crash isolation dead-letters an event that crashes the relay, but not events in flight during external kills.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use outbox_core::{EventId, NewEvent, Payload};
use outbox_fixtures::committed;
use outbox_pg::Outbox;
use outbox_testkit::services::process::{Guard, Identity, private_dir};
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::load::{self, Background};

/// Starts and restarts the `killable` binary, as a process supervisor would.
struct Killable {
    dir: PathBuf,
    guard: Guard,
    arguments: [String; 4],
}

impl Killable {
    fn new(db: &Database, poison: &str, window: usize) -> Self {
        let dir = private_dir("outbox-killable").unwrap();
        let guard = Guard::new(&dir).unwrap();
        let file = dir.join("arrived").to_str().unwrap().to_owned();
        fs::write(&file, "").unwrap();
        Self { dir, guard, arguments: [db.url(), file, poison.to_owned(), window.to_string()] }
    }

    fn start(&mut self) -> (Child, Identity) {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.dir.join("log")).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_killable"));
        let child =
            command.args(&self.arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        let process = Identity::of(child.id()).expect("the relay is running");
        self.guard.watch(&process).unwrap();
        (child, process)
    }

    fn arrived(&self) -> Vec<EventId> {
        let text = fs::read_to_string(self.dir.join("arrived")).unwrap();
        let whole = text.rfind('\n').map_or("", |end| &text[..end]);
        whole.lines().filter_map(|line| line.parse::<Uuid>().ok()).map(EventId::from_uuid).collect()
    }
}

/// Returns zero once no retry rows remain and all buckets' crash counters are reset.
const CRASH_STATE: &str = "SELECT (SELECT count(*) FROM outbox.retries) + (SELECT max(deaths) FROM outbox.buckets)";

#[tokio::test(flavor = "multi_thread")]
async fn event_that_crashes_relay_is_dead_lettered_and_others_keep_order() {
    let db = Database::shared("killing_event");
    let mut killable = Killable::new(&db, "killer", 50);
    let mut conn = db.connect().await;
    let names = (0..120).map(|n| if n == 60 { "killer".to_owned() } else { format!("a{}", n % 15) });
    let events: Vec<NewEvent> = names.map(|name| NewEvent::new("order", name, "e", Payload::raw_json("1"))).collect();
    let ids = committed!(&mut conn, |tx| Outbox::default().enqueue_many(tx, &events)).await.unwrap();
    let mut crashes = 0;
    let (mut child, process) = loop {
        let (mut child, process) = killable.start();
        let mut dead = None;
        until("the relay crashes or the outbox is empty", || {
            dead = child.try_wait().unwrap();
            let over = async { db.count("events").await == 0 };
            let dead = dead.is_some();
            async move { dead || over.await }
        })
        .await;
        if dead.is_none() && child.try_wait().unwrap().is_none() {
            break (child, process);
        }
        crashes += 1;
        db.expire_leases().await;
        assert!(crashes <= 5, "the poison event is not isolated after {crashes} crashes");
    };
    assert!((4..=5).contains(&crashes), "{crashes} crashes");
    until("the crash counters are reset", || async { db.number(CRASH_STATE).await == 0 }).await;
    process.signal("TERM").unwrap();
    until("the relay exits", || std::future::ready(child.try_wait().unwrap().is_some())).await;
    let dead = "SELECT count(*) FROM outbox.dead_letters WHERE aggregate_id = 'killer' AND reason_kind = 'crash' \
                  AND attempts = 0 AND reason LIKE '3 relays in a row%'";
    assert_eq!((db.number(dead).await, db.count("dead_letters").await), (1, 1));
    let mut first = Vec::new();
    for id in killable.arrived() {
        if !first.contains(&id) {
            first.push(id);
        }
    }
    assert_eq!(first.len(), 119);
    for aggregate in 0..15 {
        let of =
            |arrived: &EventId| ids.iter().position(|id| id == arrived).filter(|n| *n != 60 && n % 15 == aggregate);
        assert!(first.iter().filter_map(of).is_sorted(), "aggregate a{aggregate}");
    }
    println!("{crashes} crashes, {} duplicates", killable.arrived().len() - first.len());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn no_event_is_dead_lettered_when_the_relay_is_repeatedly_killed_from_outside() {
    let kills = 10;
    let db = Database::shared("ordinary_kills");
    let mut killable = Killable::new(&db, "nobody", 200);
    load::prepare(&db).await;
    load::fill(&db, 4_000, 300).await;
    let writers = Background::start(&db.url(), 2);
    for kill in 0..kills {
        let (mut child, process) = killable.start();
        let before = killable.arrived().len();
        let more = random_below(150);
        until("more events arrive", || std::future::ready(killable.arrived().len() > before + more)).await;
        process.signal("KILL").unwrap();
        until("the relay has exited", || std::future::ready(child.try_wait().unwrap().is_some())).await;
        let charged = db.number("SELECT count(*) FROM outbox.retries WHERE crashes > 0").await;
        assert!(charged <= kill + 1, "{charged} events have a crash count after {} kills", kill + 1);
    }
    let (mut child, process) = killable.start();
    writers.stop().await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    until("the crash counters are reset", || async { db.number(CRASH_STATE).await == 0 }).await;
    process.signal("TERM").unwrap();
    until("the relay exits", || std::future::ready(child.try_wait().unwrap().is_some())).await;
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
    let verdict = load::history(&db).await.judge(killable.arrived());
    assert!(verdict.holds(), "{verdict}");
    println!("{kills} kills: {verdict}");
}

/// Returns a random number below `most`, so that the timing of kills varies between runs.
fn random_below(most: usize) -> usize {
    usize::try_from(Uuid::new_v4().as_u128() % (most as u128)).unwrap()
}
