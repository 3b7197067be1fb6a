//! Tests the PostgreSQL launcher with a real server.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::sync::{Barrier, Mutex};

use outbox_services::postgres::{Mode, Options, Pooler, Postgres, Session, require_copy, require_database};
use outbox_services::require;

#[test]
fn server_keeps_data_across_restarts_and_cleans_up_on_drop() {
    let mut server = require("pg", Postgres::start(Options::default()));
    server.psql("CREATE TABLE t (n int); INSERT INTO t VALUES (1)").unwrap();
    server.restart(Mode::Fast).unwrap();
    server.psql("INSERT INTO t VALUES (2)").unwrap();
    server.restart(Mode::Immediate).unwrap();
    server.psql("INSERT INTO t VALUES (3)").unwrap();
    server.kill9().unwrap();
    assert!(server.psql("SELECT 1").is_err());
    server.start_again().unwrap();
    assert_eq!(server.psql("SELECT count(*) FROM t").unwrap(), "3");
    assert!(server.start_again().is_err(), "the server is already running");
    let process = server.process().unwrap();
    let log = server.log();
    drop(server);
    assert!(!process.is_alive());
    assert!(!log.exists());
}

#[test]
#[cfg(target_os = "linux")]
fn dropped_server_frees_its_shared_memory() {
    let server = require("pg", Postgres::start(Options::default()));
    let pid = server.process().unwrap().pid.to_string();
    // The fifth column is the PID of the segment's creator.
    let segments = || {
        let table = fs::read_to_string("/proc/sysvipc/shm").unwrap();
        table.lines().filter(|line| line.split_whitespace().nth(4) == Some(pid.as_str())).count()
    };
    let before = segments();
    drop(server);
    assert_eq!(segments() + 1, before);
}

#[test]
fn durable_server_enables_fsync() {
    let server = require("pg", Postgres::start(Options::default().durable()));
    assert_eq!(server.psql("SHOW fsync").unwrap(), "on");
    assert_eq!(server.psql("SHOW full_page_writes").unwrap(), "on");
}

#[test]
fn settings_are_applied_and_unknown_settings_are_reported() {
    let options = Options::default().with_setting("max_connections", "17");
    let server = require("pg", Postgres::start(options));
    assert_eq!(server.psql("SHOW max_connections").unwrap(), "17");
    let error = Postgres::start(Options::default().with_setting("no_such_setting", "1")).unwrap_err().to_string();
    assert!(error.contains("no_such_setting"), "{error}");
}

#[test]
fn test_servers_have_the_same_postgres_system_identifier_by_default() {
    let first = require("pg", Postgres::start(Options::default()));
    let second = Postgres::start(Options::default()).unwrap();
    let other = Postgres::start(Options::default().with_own_identity()).unwrap();
    let identifier = |server: &Postgres| server.psql("SELECT system_identifier FROM pg_control_system()").unwrap();
    assert_eq!(identifier(&first), identifier(&second));
    assert_ne!(identifier(&first), identifier(&other));
}

#[test]
fn standby_replicates_and_can_be_promoted() {
    let mut primary = require("pg", Postgres::start(Options::default()));
    primary.psql("CREATE TABLE t (n int); INSERT INTO t VALUES (1)").unwrap();
    let standby = primary.start_standby(&format!("127.0.0.1:{}", primary.port())).unwrap();
    primary.psql("INSERT INTO t VALUES (2)").unwrap();
    let refused = standby.psql("INSERT INTO t VALUES (3)").unwrap_err().to_string();
    assert!(refused.contains("read-only"), "{refused}");
    assert!(primary.promote().is_err(), "a primary cannot be promoted");
    // A clean shutdown sends all remaining WAL to connected standbys.
    primary.stop(Mode::Fast).unwrap();
    standby.promote().unwrap();
    standby.psql("INSERT INTO t VALUES (3)").unwrap();
    assert_eq!(standby.psql("SELECT count(*) FROM t").unwrap(), "3");
}

#[test]
fn test_databases_are_isolated_and_dropped() {
    let first = require_database("A Test, with a name");
    let second = require_database("A Test, with a name");
    assert_ne!(first.name, second.name);
    first.psql("CREATE TABLE t (n int)").unwrap();
    assert!(second.psql("SELECT * FROM t").is_err());
    let name = first.name.clone();
    drop(first);
    assert_eq!(second.psql(&format!("SELECT count(*) FROM pg_database WHERE datname = '{name}'")).unwrap(), "0");
}

#[test]
fn session_keeps_its_connection_and_returns_the_rows_of_each_query() {
    let database = require_database("session");
    let mut session = Session::new(&database.url);
    let backend = session.query("SELECT pg_backend_pid()").unwrap();

    for query in ["SELECT 1 WHERE false", "VALUES (1, 'a'), (2, NULL);", "SELECT E'a\\n\\nb' -- comment", "SELECT NULL"]
    {
        assert_eq!(session.query(query), database.psql(query), "{query}");
    }
    let more_notices_than_a_pipe_holds = "DO $$ BEGIN RAISE INFO '%', repeat('x', 200000); END $$";
    assert_eq!(session.query(more_notices_than_a_pipe_holds).unwrap(), "");

    assert_eq!(session.query("SELECT pg_backend_pid()").unwrap(), backend);
}

#[test]
fn session_reports_errors_and_connects_again() {
    let mut server = require("pg", Postgres::start(Options::default()));
    let mut session = Session::new(&server.url());

    let error = session.query("SELECT * FROM missing").unwrap_err().to_string();
    assert!(error.contains(r#"relation "missing" does not exist"#), "{error}");
    assert_eq!(session.query("SELECT 1").unwrap(), "1");

    server.stop(Mode::Fast).unwrap();
    assert!(session.query("SELECT 2").is_err(), "the connection is closed");
    assert!(session.query("SELECT 3").is_err(), "the server is down");
    server.start_again().unwrap();
    assert_eq!(session.query("SELECT 4").unwrap(), "4");
}

#[test]
fn copies_of_a_template_are_prepared_once_and_isolated() {
    // Templates stay on the server, which may outlive this run.
    let template = require_database("once").name.clone();
    let mut left_open = None;
    let first = require_copy("first", &template, |url| {
        left_open.insert(Session::new(url)).query("CREATE TABLE t AS SELECT 1 AS n").unwrap();
    });
    first.psql("INSERT INTO t VALUES (2)").unwrap();

    let second = require_copy("second", &template, |_| panic!("the template exists"));

    assert_eq!(first.psql("SELECT sum(n) FROM t").unwrap(), "3");
    assert_eq!(second.psql("SELECT sum(n) FROM t").unwrap(), "1");
}

#[test]
fn concurrent_tests_copy_the_same_template_and_leave_no_draft() {
    let observer = require_database("race");
    let both_prepare = Barrier::new(2);
    let drafts = Mutex::new(Vec::new());
    let copy = || {
        require_copy("copy", &observer.name, |url| {
            let sql = "CREATE TABLE t AS SELECT current_database() AS draft; TABLE t";
            drafts.lock().unwrap().push(Session::new(url).query(sql).unwrap());
            both_prepare.wait();
        })
    };

    let [first, second] =
        std::thread::scope(|scope| [scope.spawn(copy), scope.spawn(copy)].map(|thread| thread.join().unwrap()));

    assert_eq!(first.psql("TABLE t").unwrap(), second.psql("TABLE t").unwrap());
    let drafts = drafts.lock().unwrap().join("', '");
    assert_eq!(observer.psql(&format!("SELECT count(*) FROM pg_database WHERE datname IN ('{drafts}')")).unwrap(), "0");
}

#[test]
fn failed_preparation_leaves_no_template() {
    let template = require_database("failed").name.clone();
    let failed = std::panic::catch_unwind(|| require_copy("first", &template, |_| panic!("a migration failed")));
    assert!(failed.is_err());

    let copy = require_copy("second", &template, |url| {
        Session::new(url).query("CREATE TABLE t ()").unwrap();
    });
    copy.psql("TABLE t").unwrap();
}

#[test]
fn pooler_runs_consecutive_transactions_on_different_backends() {
    let server = require("pg", Postgres::start(Options::default()));
    let pooler = Pooler::start(&format!("127.0.0.1:{}", server.port()), &|line| println!("{line}"));
    let pooler = require("pgbouncer", pooler);
    let url = pooler.url_of("postgres");
    let psql = || {
        let mut command = Command::new(server.binaries().path("psql"));
        command.args(["-XqAt", "-d", &url]);
        command
    };
    let two_transactions = || {
        let result = psql().args(["-c", "SELECT pg_backend_pid()"].repeat(2)).output().unwrap();
        String::from_utf8(result.stdout).unwrap().lines().map(str::to_owned).collect::<Vec<_>>()
    };
    // PgBouncer fills its pool on a timer, and only while a client is connected. An open transaction makes it add a
    // second server connection at once.
    let mut holder = psql().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = holder.stdin.take().unwrap();
    writeln!(input, "BEGIN; SELECT pg_backend_pid();").unwrap();
    let held = BufReader::new(holder.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
    assert!(!two_transactions().contains(&held));
    writeln!(input, "COMMIT;").unwrap();
    drop(input);
    assert!(holder.wait().unwrap().success());

    let pids = two_transactions();
    assert!(matches!(&pids[..], [first, second] if first != second), "{pids:?}");
    assert_eq!(Session::new(&url).query("SELECT 1").unwrap(), "1");
}
