//! Clock skew on a relay's host does not affect leases or retry delays.

use std::fs;
use std::path::Path;
use std::time::Instant;

use outbox_testkit::services::{install, require};

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, until};
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::load::{self, Load};
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;

#[tokio::test(flavor = "multi_thread")]
async fn clock_skew_does_not_affect_leases_or_delivery() {
    let library = tokio::task::block_in_place(|| install::faketime(&|line| println!("{line}")));
    let library = require("faketime", library);
    let url = broker();
    let with = |offset, later| run_with_skew(&library, &url, offset, later);
    with("+2h", "-2h").await;
    if is_full() {
        tokio::join!(with("+2h", "+2h"), with("-2h", "-2h"));
        tokio::join!(with("+0", "-1h"), with("+0", "+1h"));
    }
}

/// Runs two relays. The clock of one is off by `offset` at startup, and jumps to `later` during delivery.
async fn run_with_skew(library: &Path, url: &str, offset: &str, later: &str) {
    let db = Database::shared("clocks");
    let config = RelayConfig::new(&db.url());
    let queue = Queue::declared(url).await;
    let consumer = queue.consume().await;
    let config = config.with_rabbitmq(url, &queue.name);
    load::prepare(&db).await;
    load::fill(&db, 500, 50).await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("offset");
    fs::write(&file, offset).unwrap();
    let mut skewed = config.start_with(&fake(library, &file)).await;
    skewed.wait_owner().await;
    let started = skewed.log()[0]["timestamp"].as_str().unwrap().to_owned();
    let off = format!("SELECT round(extract(epoch FROM '{started}'::timestamptz - now()) / 3600)::bigint");
    assert_eq!(
        db.number(&off).await,
        offset.trim_end_matches('h').parse::<i64>().unwrap(),
        "libfaketime must skew the clock"
    );
    let accurate = config.start().await;
    let events = if is_full() { 1_500 } else { 300 };
    let writers = load::spawn(&db.url(), &Load { writers: 4, ..Load::ordinary(events) });
    consumer.wait_for(500 + events / 3).await;
    fs::write(&file, later).unwrap();
    let changed = db.psql("SELECT clock_timestamp()");
    load::finish(writers).await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    // A relay that used its own clock would stop renewing or lose its lease. `--full` watches a whole lease period.
    let watched = if is_full() { 15 } else { 1 };
    let early = format!(
        "SELECT count(*) FROM outbox.relays WHERE renewed_at <= '{changed}'::timestamptz + interval '{watched} s'"
    );
    until("both relays have renewed after the jump", || async { db.number(&early).await == 0 }).await;
    let (_, body) = skewed.probe("/readyz").await;
    assert_eq!(body["routes"][0]["owner"], true, "{offset} {later}: {body}");
    assert_eq!(skewed.lost_leases(), 0);
    assert_eq!(accurate.logged("this relay owns the route"), 0);
    // Lease expiry is computed from the database clock.
    let far = "SELECT count(*) FROM outbox.relays WHERE abs(extract(epoch FROM lease_end - now())) > 60";
    assert_eq!(db.number(far).await, 0);
    let stopping = Instant::now();
    skewed.signal("TERM");
    assert_eq!(skewed.exit_code().await, Some(0));
    println!("{offset} {later}: stopped in {:?}", stopping.elapsed());
    assert_eq!(skewed.logged("failed to release the route lease"), 0);
    accurate.wait_owner().await;
    assert_eq!(accurate.stop().await, Some(0));
    let history = load::history(&db).await;
    until("all events are consumed", || async { history.judge(consumer.events()).lost == 0 }).await;
    let verdict = history.judge(consumer.events());
    assert!(verdict.holds() && verdict.duplicates == 0, "{offset} {later}: {verdict}");
}

/// Copies each new retry row, which exists for only a few seconds.
const RECORD_RETRIES: &str = "
    CREATE TABLE public.recorded_retries (written_ms bigint, due_ms bigint);
    CREATE FUNCTION public.record_retry() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
      INSERT INTO public.recorded_retries
      VALUES (extract(epoch FROM clock_timestamp()) * 1000, extract(epoch FROM NEW.next_attempt_at) * 1000);
      RETURN NULL;
    END $$;
    CREATE TRIGGER record_retry AFTER INSERT ON outbox.retries FOR EACH ROW EXECUTE FUNCTION public.record_retry()";

/// The retry time is computed from the database clock, regardless of the relay's clock.
#[tokio::test(flavor = "multi_thread")]
async fn clock_skew_does_not_affect_retry_delay() {
    let library = tokio::task::block_in_place(|| install::faketime(&|line| println!("{line}")));
    let library = require("faketime", library);
    for offset in ["+2h", "-2h"] {
        let db = Database::shared("clocks_retry");
        let config = RelayConfig::new(&db.url());
        let mut endpoint = WebhookEndpoint::own().await;
        endpoint.provision().await;
        endpoint.refuse(1);
        load::prepare(&db).await;
        run(&mut db.connect().await, RECORD_RETRIES).await;
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("offset");
        fs::write(&file, offset).unwrap();
        let config = endpoint.configure(config).with("relay.retry_initial", "1s").with("relay.retry_max", "1s");
        let config = config.with("relay.blame_after", "0s");
        let relay = config.start_with(&fake(&library, &file)).await;
        relay.wait_owner().await;
        load::commit(&mut db.connect().await, "one").await;
        until("the event is delivered", || async { db.count("events").await == 0 }).await;
        let left = db.number("SELECT due_ms - written_ms FROM recorded_retries").await;
        assert!(left <= 1_000, "{offset}: the retry was scheduled {left} ms ahead");
        let due = db.number("SELECT due_ms FROM recorded_retries").await;
        let now = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint";
        let late = db.number(now).await - due;
        assert!(late >= 0, "{offset}: {} ms too early", -late);
        assert_eq!(endpoint.arrived().await.len(), 1);
        assert_eq!(relay.stop().await, Some(0));
    }
}

/// Returns the environment variables that make libfaketime apply the clock offset stored in `file`.
fn fake<'a>(library: &'a Path, file: &'a Path) -> [(&'static str, &'a str); 4] {
    [
        ("LD_PRELOAD", library.to_str().unwrap()),
        ("FAKETIME_TIMESTAMP_FILE", file.to_str().unwrap()),
        ("FAKETIME_NO_CACHE", "1"),
        ("DONT_FAKE_MONOTONIC", "1"),
    ]
}
