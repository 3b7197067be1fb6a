//! An outbox on the coordinator of a Citus cluster with two workers.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use outbox_fixtures::subscription::Subscription;
use outbox_pg::inbox::Inbox;
use outbox_testkit::services::postgres::{Binaries, Mode, Options, Postgres};
use outbox_testkit::services::require;
use sqlx::{Connection as _, PgConnection};
use tokio::process::Command;
use tokio::task::{JoinSet, block_in_place};

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::pages::shell;
use crate::fixtures::race::{drain, overtake};
use crate::fixtures::relay::RelayConfig;

const ACCOUNTS: i32 = 8;
const CRASHES: usize = 30;

/// Recovery would delete the records that [`Cluster::is_atomic`] reads.
const NO_RECOVERY: &str = "-1";

const NOT_ATOMIC: &str = "Citus commits its workers separately";
const HANDLED: &str = "SELECT count(*) FROM ledger";

const TABLES: &str = "
    CREATE TABLE accounts (account int PRIMARY KEY, version int NOT NULL DEFAULT 0);
    CREATE TABLE ledger (place bigserial, account int, version int, PRIMARY KEY (account, place));
    SELECT create_distributed_table('accounts', 'account', shard_count => 4);
    SELECT create_distributed_table('ledger', 'account', colocate_with => 'accounts');
    GRANT SELECT, UPDATE ON accounts TO PUBLIC";

const DISTRIBUTED_OUTBOX: &str = "
    CREATE TABLE outboxevent (id uuid PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb);
    SELECT create_distributed_table('outboxevent', 'id')";

const LOGINS: &str = "
    CREATE ROLE app LOGIN IN ROLE outbox_producer;
    CREATE ROLE relay LOGIN IN ROLE outbox_relay;
    CREATE ROLE deploy LOGIN IN ROLE outbox_migrator;
    ALTER ROLE deploy SET role = outbox_migrator";

/// Moves the shards of account 1 to the other worker, without blocking writes.
const MOVE_SHARD: &str = "
    SELECT citus_move_shard_placement(shardid, nodename, nodeport, nodename,
                                      (SELECT nodeport FROM pg_dist_node WHERE groupid <> 0 AND nodeport <> p.nodeport),
                                      'force_logical')
      FROM pg_dist_shard_placement AS p WHERE shardid = get_shard_id_for_distribution_column('accounts', 1)";

struct Cluster {
    db: Database,
    workers: [Postgres; 2],
}

impl Cluster {
    /// Starts the servers. The coordinator is a plain database with an outbox until [`Self::add_citus`].
    async fn start(recovery_interval: &str) -> Self {
        let options = Options::default()
            .with_binaries(block_in_place(|| require("citus", Binaries::with_citus())))
            .with_own_identity()
            .with_setting("shared_preload_libraries", "citus")
            .with_setting("wal_level", "logical")
            .with_setting("max_prepared_transactions", "100")
            .with_setting("citus.local_hostname", "127.0.0.1")
            .with_setting("citus.node_conninfo", "sslmode=disable")
            .with_setting("citus.recover_2pc_interval", recovery_interval);
        // Slow commits make it likely that a crash falls between a worker's commit and the coordinator's.
        let worker =
            options.clone().durable().with_setting("commit_delay", "10000").with_setting("commit_siblings", "0");
        let workers = [(); 2].map(|()| block_in_place(|| Postgres::start(worker.clone())).unwrap());
        Self { db: Database::own_with(options).await, workers }
    }

    fn add_citus(&mut self) {
        self.add_workers();
        self.register_coordinator();
    }

    fn add_workers(&self) {
        self.db.psql("CREATE EXTENSION citus");
        for worker in &self.workers {
            worker.psql("CREATE EXTENSION citus").unwrap();
            self.db.psql(&format!("SELECT citus_add_node('127.0.0.1', {})", worker.port()));
        }
        self.db.psql(TABLES);
        self.db.psql(&format!("INSERT INTO accounts SELECT generate_series(1, {ACCOUNTS})"));
    }

    fn register_coordinator(&mut self) {
        let port = self.db.server().port();
        self.db.psql(&format!("SELECT citus_set_coordinator_host('127.0.0.1', {port})"));
    }

    fn apply_roles(&self) {
        self.db.psql(&call(&self.config("postgres"), "migrate roles").1);
    }

    /// Citus does not copy the roles that existed before it.
    fn copy_roles(&self) {
        for worker in &self.workers {
            let copy = r#"pg_dumpall --roles-only --dbname="$COORDINATOR" | psql -q "$WORKER""#;
            shell(copy, worker, &std::env::temp_dir(), &[("COORDINATOR", &self.db.url()), ("WORKER", &worker.url())]);
        }
    }

    fn url(&self, login: &str) -> String {
        self.db.url().replacen("postgres@", &format!("{login}@"), 1)
    }

    fn config(&self, login: &str) -> RelayConfig {
        RelayConfig::new(&self.url(login)).with("route.0.stdout", "{}")
    }

    /// Runs `sql` in a transaction that also changes one worker, and returns whether it committed in two phases.
    async fn is_atomic(&self, login: &str, sql: &str) -> bool {
        let mut conn = PgConnection::connect(&self.url(login)).await.unwrap();
        run(&mut conn, &format!("BEGIN; UPDATE accounts SET version = version WHERE account = 1; {sql}")).await;
        self.commits_in_two_phases(&mut conn).await
    }

    /// Commits the open transaction, and returns whether that took two phases.
    async fn commits_in_two_phases(&self, conn: &mut PgConnection) -> bool {
        let prepared = "SELECT count(*) FROM pg_dist_transaction WHERE xmin::text::bigint = ";
        let transaction = number(conn, "SELECT pg_current_xact_id()::text::bigint").await;
        run(conn, "COMMIT").await;
        self.db.number(&format!("{prepared}{transaction}")).await > 0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn citus_that_is_added_later_is_reported_until_the_migrator_sets_it_up() {
    const ENQUEUE: &str = "SELECT outbox.enqueue('account', '1', 'changed', '{}')";
    const SCHEDULE: &str = "
        INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
        VALUES ('account', '1', 'reminded', '{}', now() + interval '1 day')";
    const CANCEL: &str = "SELECT outbox.cancel(gen_random_uuid())";
    let mut cluster = Cluster::start(NO_RECOVERY).await;
    cluster.apply_roles();
    cluster.db.psql(LOGINS);
    cluster.copy_roles();
    cluster.add_workers();
    let [admin, deploy, relay] = ["postgres", "deploy", "relay"].map(|login| cluster.config(login));
    expect(call(&relay, "check --connect"), 1, &[NOT_ATOMIC, "migrate up"]);
    expect(call(&admin, "status --exit-code"), 2, &["unsafe_database", NOT_ATOMIC]);
    assert!(!cluster.is_atomic("app", ENQUEUE).await);

    let tenants = relay.clone().with("outboxes.schemas", "outbox*");
    for config in [&relay, &tenants] {
        let running = config.start_with(&[]).await;
        cluster.db.psql(ENQUEUE);
        let reported = r#"code="unsafe_database",severity="error"} 1"#;
        until("the gauge reports it", async || running.scrape().await.contains(reported)).await;
        until("delivery continues", async || cluster.db.count("events").await == 0).await;
        assert_eq!(running.probe("/readyz").await.0, 200);
        assert_eq!(running.stop().await, Some(0));
    }

    expect(call(&deploy, "migrate up"), 1, &["coordinator is not added", "citus_set_coordinator_host"]);
    cluster.register_coordinator();
    expect(call(&relay, "migrate up"), 1, &["permission denied"]);
    expect(call(&deploy, "migrate up"), 0, &["up to date"]);
    expect(call(&relay, "check --connect"), 0, &[]);
    for sql in [ENQUEUE, SCHEDULE, CANCEL] {
        assert!(cluster.is_atomic("app", sql).await, "{sql}");
    }
    expect(call(&relay, "run --until-idle"), 0, &["changed"]);
    assert_eq!(cluster.db.count("events").await, 0);

    cluster.db.psql("ALTER TABLE outbox.events DISABLE TRIGGER outbox_two_phase_commit");
    expect(call(&relay, "check --connect"), 1, &[NOT_ATOMIC]);
    expect(call(&deploy, "migrate up"), 0, &[]);
    assert!(cluster.is_atomic("app", ENQUEUE).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn inbox_is_set_up_and_other_layouts_are_reported() {
    let mut cluster = Cluster::start(NO_RECOVERY).await;
    cluster.add_citus();
    let admin = cluster.config("postgres");
    expect(call(&admin, "migrate up"), 0, &[]);
    cluster.apply_roles();
    let owned =
        "SELECT count(*) FROM pg_tables WHERE tablename = 'two_phase_commit' AND tableowner = 'outbox_migrator'";
    assert_eq!(cluster.db.number(owned).await, 1);
    Inbox::default().create(&mut cluster.db.connect().await).await.unwrap();
    assert!(cluster.is_atomic("postgres", "INSERT INTO inbox.processed_events VALUES ('a', gen_random_uuid())").await);

    let capturing = admin.clone().with("capture.slot", "outbox").with("capture.message_prefix", "outbox");
    expect(call(&capturing, "check --connect"), 1, &["capture is not supported on Citus"]);
    cluster.db.psql(DISTRIBUTED_OUTBOX);
    let capturing = admin.clone().with("capture.slot", "outbox");
    let capturing = capturing.with("capture.table", r#"[{"name": "public.outboxevent"}]"#);
    cluster.db.psql(&call(&capturing, "wal sql").1);
    expect(call(&capturing, "wal init"), 1, &["Citus keeps the rows of", "outboxevent in shards"]);
    let on_worker = RelayConfig::new(&cluster.workers[0].url()).with("database.schema", "own");
    expect(call(&on_worker, "migrate up"), 0, &["the outbox is on a Citus worker"]);
    cluster.db.psql("SELECT citus_add_local_table_to_metadata('outbox.retries')");
    expect(call(&admin, "check --connect"), 1, &["Citus manages outbox.retries"]);
    cluster.db.psql("SELECT outbox.enqueue('account', '1', 'changed', '{}')");
    expect(call(&admin, "run --until-idle"), 0, &["changed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn order_at_commit_follows_the_locks_of_a_distributed_table_and_commits_in_two_phases() {
    const LOCK: &str = "UPDATE accounts SET version = version + 1 WHERE account = 1";
    let mut cluster = Cluster::start(NO_RECOVERY).await;
    expect(call(&cluster.config("postgres"), "migrate up"), 0, &[]);
    cluster.add_citus();
    cluster.apply_roles();
    cluster.db.psql(LOGINS);
    let [deploy, relay] = ["deploy", "relay"].map(|login| cluster.config(login));
    let mut slow = PgConnection::connect(&cluster.url("app")).await.unwrap();
    let mut fast = PgConnection::connect(&cluster.url("app")).await.unwrap();

    // The trigger is installed once before Citus is added, and once after.
    for _ in 0..2 {
        expect(call(&deploy, "migrate up"), 0, &[]);
        let (code, report) = call(&relay, "check --connect");
        assert!(code == 0 && !report.contains("max_prepared_transactions"), "{report}");

        let in_lock_order = overtake(&mut slow, &mut fast, LOCK).await;
        assert!(cluster.commits_in_two_phases(&mut slow).await);
        assert_eq!(drain(&relay), in_lock_order);
        cluster.db.psql("ALTER TABLE outbox.events DISABLE TRIGGER outbox_order_at_commit");
    }
}

/// Gives an account its next version, and writes the event.
async fn change(conn: &mut PgConnection, account: i32) -> sqlx::Result<()> {
    let mut tx = conn.begin().await?;
    let update = sqlx::query_scalar("UPDATE accounts SET version = version + 1 WHERE account = $1 RETURNING version");
    let version: i32 = update.bind(account).fetch_one(&mut *tx).await?;
    let enqueue =
        "SELECT outbox.enqueue('account', $1::text, 'changed', json_build_object('account', $1, 'version', $2))";
    sqlx::query(enqueue).bind(account).bind(version).execute(&mut *tx).await?;
    tx.commit().await
}

/// Changes random accounts until it is dropped, and counts its commits.
async fn produce(url: String, seed: u64, commits: Arc<AtomicU64>) {
    let mut rng = fastrand::Rng::with_seed(seed);
    loop {
        if let Ok(mut conn) = PgConnection::connect(&url).await {
            while change(&mut conn, rng.i32(1..=ACCOUNTS)).await.is_ok() {
                commits.fetch_add(1, SeqCst);
            }
        }
        pass(Duration::from_millis(50)).await;
    }
}

/// How the consumer's ledger differs from the producers' accounts.
#[derive(Debug, Default, PartialEq, Eq)]
struct Faults {
    /// Changes without an event.
    lost: usize,
    /// Events without a change, or handled twice.
    extra: usize,
    reordered: usize,
}

async fn faults(conn: &mut PgConnection) -> Faults {
    let mut faults = Faults::default();
    for account in 1..=ACCOUNTS {
        let last = number(conn, &format!("SELECT version::bigint FROM accounts WHERE account = {account}")).await;
        let query = sqlx::query_scalar("SELECT version::bigint FROM ledger WHERE account = $1 ORDER BY place");
        let versions: Vec<i64> = query.bind(account).fetch_all(&mut *conn).await.unwrap();
        let committed: HashSet<_> = versions.iter().filter(|version| **version <= last).collect();
        faults.lost += usize::try_from(last).unwrap() - committed.len();
        faults.extra += versions.len() - committed.len();
        faults.reordered += versions.windows(2).filter(|pair| pair[1] < pair[0]).count();
    }
    faults
}

/// Crashes the coordinator and moves a shard, while events flow from producers through NATS to a consumer. Both change
/// distributed tables.
async fn crash_coordinator(has_triggers: bool) -> Faults {
    let mut cluster = Cluster::start("500ms").await;
    cluster.add_citus();
    cluster.apply_roles();
    cluster.db.psql(LOGINS);
    expect(call(&cluster.config("deploy"), "migrate up"), 0, &[]);
    let Subscription { url, name, .. } = Subscription::provision("nats").await;
    let config = RelayConfig::new(&cluster.url("relay")).with_short_lease().with("route.0.nats.url", &url);
    let config = config.with("route.0.nats.topic", &outbox_fixtures::nats::topic_template(&name));
    let _relay = config.start_with(&[]).await;
    let mut consumer = Command::new(env!("CARGO_BIN_EXE_ledger"));
    let _consumer =
        consumer.args([&cluster.db.url(), "nats", &url, &name, "single"]).kill_on_drop(true).spawn().unwrap();
    change(&mut cluster.db.connect().await, 1).await.unwrap();
    until("the consumer has started", async || cluster.db.number(HANDLED).await == 1).await;
    if !has_triggers {
        cluster.db.psql("DROP FUNCTION outbox.force_two_phase_commit, consumer_ledger.force_two_phase_commit CASCADE");
    }

    let commits = Arc::new(AtomicU64::new(0));
    let mut producers: JoinSet<()> =
        (1..=3).map(|seed| produce(cluster.url("app"), seed, Arc::clone(&commits))).collect();
    let db = &mut cluster.db;
    for crash in 0..CRASHES {
        let (handled, committed) = (db.number(HANDLED).await, commits.load(SeqCst));
        until("both sides are working", async || {
            db.number(HANDLED).await > handled + 10 && commits.load(SeqCst) > committed + 10
        })
        .await;
        if crash == CRASHES / 2 {
            let committed = commits.load(SeqCst);
            run(&mut db.connect().await, MOVE_SHARD).await;
            assert!(commits.load(SeqCst) > committed, "producers must write during the move");
        }
        block_in_place(|| db.server().restart(Mode::Immediate)).unwrap();
    }
    producers.shutdown().await;
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";
    until("the producers' transactions have ended", async || db.number(sessions).await == 0).await;

    let is_recovered = |worker: &Postgres| worker.psql("SELECT count(*) FROM pg_prepared_xacts").unwrap() == "0";
    let db = &cluster.db;
    until("the outbox is empty", async || db.count("events").await == 0).await;
    // This event follows all others in the stream, so they have been received when it has.
    db.psql(r#"SELECT outbox.enqueue('account', '0', 'changed', '{"account": 0, "version": 1}')"#);
    until("every event is handled", async || {
        db.number("SELECT count(*) FROM ledger WHERE account = 0").await > 0
            && db.number("SELECT count(*) FROM consumer_ledger.all_events").await == 0
            && block_in_place(|| cluster.workers.iter().all(is_recovered))
    })
    .await;
    let faults = faults(&mut db.connect().await).await;
    println!("{commits:?} commits and {CRASHES} crashes: {faults:?}");
    faults
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn coordinator_crashes_and_a_shard_move_keep_the_ledger_exact_on_nats() {
    assert_eq!(Box::pin(crash_coordinator(true)).await, Faults::default());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn without_the_trigger_crashes_lose_events_and_repeat_handlers_on_nats() {
    let faults = Box::pin(crash_coordinator(false)).await;
    assert!(faults.lost > 0 && faults.extra > 0, "{faults:?}");
}
