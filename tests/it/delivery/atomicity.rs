//! An event is delivered if and only if its business transaction committed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use outbox_testkit::services::postgres::Binaries;
use tokio::task::block_in_place;

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{is_full, until};
use crate::fixtures::embedded::{Embedded, config};
use crate::fixtures::load;
use crate::fixtures::recorder::Recorder;

/// A producer running as a `psql` child process.
struct Producer {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Producer {
    fn start(url: &str) -> Self {
        let psql = Binaries::find(None).map_or_else(|_| "psql".into(), |binaries| binaries.path("psql"));
        let mut command = Command::new(psql);
        command.args(["-X", "-q", "-A", "-t", "-d", url]).stdin(Stdio::piped()).stdout(Stdio::piped()).current_dir("/");
        let mut child = command.spawn().unwrap();
        let (input, output) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        Self { child, input, output }
    }

    fn send(&mut self, sql: &str) {
        writeln!(self.input, "{sql}").unwrap();
    }

    fn begin_and_write(&mut self, version: i64) {
        self.send(&format!(
            "BEGIN; WITH made AS (INSERT INTO ledger VALUES (gen_random_uuid(), 'a', {version}) RETURNING event_id)
             INSERT INTO outbox.events (event_id, aggregate_type, aggregate_id, event_type, payload)
             SELECT event_id, 'order', 'a', 'order.changed', '1' FROM made;"
        ));
    }

    /// Waits until `psql` has executed all statements sent so far.
    fn done(&mut self) {
        self.send("SELECT 'done';");
        let mut line = String::new();
        block_in_place(|| self.output.read_line(&mut line)).unwrap();
        assert_eq!(line, "done\n");
    }

    fn kill9(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn event_and_business_row_stay_atomic_when_producer_is_killed_around_commit() {
    let db = Database::shared("producer_kill");
    load::prepare(&db).await;
    let recorder = Recorder::new();
    let relay = Embedded::start(&db.url(), config(), &recorder).await;
    let mut before = Producer::start(&db.url());
    before.begin_and_write(1);
    before.done();
    before.kill9();
    let mut after = Producer::start(&db.url());
    after.begin_and_write(2);
    after.send("COMMIT;");
    after.done();
    after.kill9();
    // Kill the producer while `COMMIT` is in flight. Either outcome is valid if the row and the event agree.
    for version in 3..if is_full() { 13 } else { 7 } {
        let mut during = Producer::start(&db.url());
        during.begin_and_write(version);
        during.done();
        during.send("COMMIT;");
        during.kill9();
    }
    let gone = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'psql'";
    until("the producers' sessions have ended", || async { db.number(gone).await == 0 }).await;
    run(&mut db.connect().await, "SELECT 1").await;
    let history = load::history(&db).await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    relay.stop().await;
    let verdict = history.judge(recorder.arrivals());
    println!("{verdict}");
    assert!(verdict.holds() && verdict.duplicates == 0, "{verdict}");
    let versions = db.psql("SELECT string_agg(version::text, ' ' ORDER BY version) FROM ledger WHERE version < 3");
    assert_eq!(versions, "2");
}
