//! What `console` and the other commands show without the relays' configuration.

use std::net::TcpListener;

use outbox_fixtures::wait::{block_until_rows, guard};
use outbox_testkit::services::postgres::TestDb;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cli::api_client::Client;
use crate::cli::binary::{Finished, command, relay};
use crate::cli::database::migrated;
use crate::cli::running::{Running, TOKEN, block_until_command};

const ROUTES: &str = "
    history.keep = '1d'
    route = [
      { name = 'orders', match.aggregate_type = ['order'], ordering = 'none', stdout = {} },
      { name = 'rest', match.aggregate_type = ['order', 'user_*'], webhook = { url = 'http://ENDPOINT/secret', signing = 'none' } },
    ]";

/// A test database and two working directories. Relays run in the one that configures routes; other commands run in the
/// empty one and know only the database URL.
struct Outbox {
    db: TestDb,
    with_routes: TempDir,
    empty: TempDir,
    /// Accepts the connections of the route `rest`, and never responds.
    endpoint: TcpListener,
}

impl Outbox {
    fn new(name: &str) -> Self {
        let [with_routes, empty] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let endpoint = TcpListener::bind("127.0.0.1:0").unwrap();
        let config = ROUTES.replace("ENDPOINT", &endpoint.local_addr().unwrap().to_string());
        std::fs::write(with_routes.path().join("outbox.toml"), config).unwrap();
        Self { db: migrated(name), with_routes, empty, endpoint }
    }

    fn env(&self) -> [(&str, &str); 1] {
        [("OUTBOX__DATABASE__URL", &self.db.url)]
    }

    fn run(&self, args: &[&str]) -> Finished {
        relay(self.empty.path(), args, &self.env(), "")
    }

    fn json(&self, args: &[&str]) -> Value {
        self.run(&[args, &["--output", "json"]].concat()).json()
    }

    fn sql(&self, sql: &str) -> String {
        self.db.psql(sql).unwrap()
    }

    fn routes(&self) -> Value {
        self.json(&["routes", "list"])
    }

    /// Starts a relay and waits until it has stored a status report for both routes.
    fn start(&self) -> Running {
        let running = Running::start(self.with_routes.path(), &self.env());
        let reported = "SELECT count(*) FROM outbox.relays WHERE condition->'report' IS NOT NULL";
        block_until_rows(&self.db.url, reported, "2");
        running
    }

    /// Starts and stops a relay, so that the database records its routes as active although no relay is running.
    fn activate_routes(&self) {
        let mut running = self.start();
        running.signal("-TERM");
        assert_eq!(running.exit_code(), Some(0));
    }

    fn fill(&self, aggregate_type: &str, events: u32) {
        self.sql(&format!(
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
             SELECT '{aggregate_type}', n::text, 'created', to_json(repeat('x', 500)) FROM generate_series(1, {events}) AS n"
        ));
    }
}

#[test]
fn standalone_console_shows_the_status_of_a_relay_and_publishes_no_events_itself() {
    let outbox = Outbox::new("cli_console_command");
    assert!(outbox.run(&["run"]).stderr.contains("run `outbox-relay console`"));
    let mut relay = outbox.start();
    let args =
        ["console", "--set", "admin.listen=127.0.0.1:0", "--set", "log.format=json", "--set", "route.0.stdout={}"];
    let mut command = command(outbox.empty.path(), &args, &outbox.env());
    command.env("OUTBOX__ADMIN__TOKEN", TOKEN);
    let mut console = Running::spawn(command);
    let started = console.log_with("console");
    let address = started["admin"].as_str().unwrap();
    assert_eq!(started["console"], format!("http://{address}/ui/"));

    let api = Client::new(address, "Host: localhost\r\n");
    let routes = api.get("/routes");
    let fields =
        |route: &Value| json!([route["destinations"], route["ordered"], route["keeps_history"], route["relays"]]);
    assert_eq!(fields(&routes["items"][0]), json!([["Standard output"], false, true, 1]));
    let webhook = format!("Webhook at http://{}", outbox.endpoint.local_addr().unwrap());
    assert_eq!(fields(&routes["items"][1]), json!([[webhook], true, true, 1]));
    assert_eq!(api.get("/events")["has_history"], true);

    relay.signal("-TERM");
    assert_eq!(relay.exit_code(), Some(0));
    outbox.fill("order", 5);
    assert_eq!(api.get("/routes")["items"][0]["problem"]["cause"], "no_relay");
    assert_eq!(outbox.sql("SELECT (SELECT count(*) FROM outbox.relays), count(*) FROM outbox.events"), "0|5");
    let relay = outbox.start();
    assert!((0..5).all(|_| relay.stdout.recv_timeout(guard()).is_ok()));
    console.signal("-TERM");
    assert_eq!(console.exit_code(), Some(0));
    assert_eq!(console.stdout.iter().count(), 0);
}

#[test]
fn route_status_shows_total_throughput_and_reports_a_missing_relay_a_rebalance_or_a_late_renewal() {
    let outbox = Outbox::new("cli_route_states");
    outbox.activate_routes();
    let join = |name: &str, fingerprint: &str| {
        outbox.sql(&format!(
            r#"INSERT INTO outbox.relays (id, route, name, lease_end, config_fingerprint, version, renewed_at, condition)
               SELECT gen_random_uuid(), 'orders', '{name}', now() + interval '1 hour', {fingerprint}, '0.1.2', now(),
                      '{{"report": {{"published_per_minute": 1200}}}}' FROM outbox.config_in_force"#
        ))
    };
    let cause = || outbox.routes()["items"][0]["problem"]["cause"].clone();
    join("standby", "'other routes'");
    outbox.sql("UPDATE outbox.relays SET condition = NULL");
    assert_eq!(cause(), "no_relay");
    join("first", "fingerprint");
    join("second", "fingerprint");
    assert_eq!(cause(), "rebalancing");

    outbox.sql(
        "UPDATE outbox.buckets SET owner = (SELECT id FROM outbox.relays WHERE name = 'first') WHERE route = 'orders'",
    );
    let route = &outbox.routes()["items"][0];
    assert_eq!(json!([route["problem"], route["relays"], route["events_per_second"]]), json!([null, 2, 40.0]));
    outbox.sql("UPDATE outbox.relays SET renewed_at = now() - interval '165 minutes' WHERE name = 'first'");
    assert_eq!(cause(), "relay_late");
}

#[test]
fn delivered_event_with_a_locked_row_is_reported_as_locked() {
    let outbox = Outbox::new("cli_locked_row");
    let id = outbox.sql("SELECT outbox.enqueue('order', '1', 'created', '{}')");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut locker = runtime.block_on(outbox_relay::postgres::PgConfig::new(&outbox.db.url).connect()).unwrap();
    runtime.block_on(sqlx::raw_sql("BEGIN; SELECT FROM outbox.events FOR UPDATE").execute(&mut locker)).unwrap();
    let relay = outbox.start();
    assert!(relay.stdout.recv_timeout(guard()).unwrap().contains(&id));
    block_until_command("the lock is reported", || {
        outbox.json(&["events", "show", &id])["event"]["waiting"]["cause"] == "rows_locked"
    });
}

#[test]
fn backlog_estimates_and_event_commands_attribute_each_pending_event_to_its_route() {
    let outbox = Outbox::new("cli_route_backlog");
    outbox.activate_routes();
    // The table is too large to count exactly, and only its middle has events for the route `rest`, so the estimates
    // must sample the whole table.
    for (aggregate_type, events) in [("order", 20_000), ("user_a", 6_000), ("userb", 500), ("order", 10_000)] {
        outbox.fill(aggregate_type, events);
    }
    let routes = outbox.routes();
    let counts = [&routes["items"][0]["pending"], &routes["items"][1]["pending"], &routes["unrouted"]];
    for (count, actual) in counts.into_iter().zip([30_000, 6_000, 500]) {
        assert!(count["exact"] == false && count["rows"].as_u64().unwrap().abs_diff(actual) <= actual / 2, "{routes}");
    }

    let matching =
        |filter: &[&str]| outbox.json(&[&["events", "discard", "--dry-run"], filter].concat())["affected"].clone();
    assert_eq!([matching(&["--route", "orders"]), matching(&["--route", "rest"])], [30_000, 6_000]);
    assert_eq!(outbox.json(&["events", "list", "--route", "rest"])["items"][0]["aggregate_type"], "user_a");
    outbox.sql(
        "INSERT INTO outbox.retries
         SELECT id, event_id, bucket, aggregate_type, aggregate_id, 1, 0, now() + interval '1 day', id % 2 = 0, 'failed', ''
           FROM outbox.events WHERE id BETWEEN 19997 AND 20002",
    );
    for (command, change) in [("retries", "now"), ("blocked", "retry")] {
        assert_eq!(outbox.json(&[command, "list", "--route", "orders"])["items"].as_array().unwrap().len(), 2);
        assert_eq!(outbox.json(&[command, change, "--route", "rest"])["affected"], 1);
    }
    assert!(outbox.run(&["events", "list", "--route", "none"]).stderr.contains("active routes: orders, rest"));
    let blank = outbox.run(&["events", "discard", "--unrouted", "--reason", "  "]);
    assert!(blank.code == Some(2) && blank.stderr.contains("give a reason"), "{blank:?}");
    assert_eq!(outbox.json(&["events", "discard", "--unrouted", "--reason", "test data"])["affected"], 500);
    assert_eq!(
        outbox.sql("SELECT count(*), count(*) FILTER (WHERE aggregate_type = 'userb') FROM outbox.events"),
        "36000|0"
    );
    assert!(outbox.sql("SELECT filter FROM outbox.audit WHERE affected = 500").contains("(unrouted)"));
}

#[test]
fn dead_letters_are_grouped_and_redriven_by_error_pattern() {
    let outbox = Outbox::new("cli_error_patterns");
    outbox.sql(
        r"INSERT INTO outbox.dead_letters
          SELECT n, gen_random_uuid(), 'order', n::text, 'created', '{}', NULL, NULL, NULL, now(), 1, 'failed',
                 CASE WHEN n <= 20 THEN 'the body has ' || n * 1000 || ' bytes (max. 10)'
                      WHEN n <= 35 THEN 'a returned 422: request ' || gen_random_uuid() || ' [*\]'
                      WHEN n <= 45 THEN 'a returned 500: request ' || gen_random_uuid() || ' [*\]'
                      WHEN n <= 50 THEN 'the body has ' || n || ' bytes (max. 10) and more'
                      ELSE U&'\009B\202E' END
            FROM generate_series(1, 51) AS n",
    );
    let printed = outbox.run(&["dead-letters", "reasons", "--normalized", "--output", "json"]);
    assert!(printed.stdout.is_ascii(), "{printed:?}");
    let groups = printed.json()["items"].as_array().unwrap().clone();
    assert_eq!(groups.iter().map(|group| group["events"].as_u64().unwrap()).collect::<Vec<_>>(), [20, 15, 10, 5, 1]);
    assert_eq!([&groups[0]["error"], &groups[4]["error"]], ["the body has * bytes (max. *)", "\u{9b}\u{202e}"]);

    let too_long = outbox.run(&["dead-letters", "redrive", "--all", "--reason", &"x".repeat(100_001)]);
    assert!(too_long.code == Some(2) && too_long.stderr.contains("the limit is 100000"), "{too_long:?}");
    for group in &groups {
        let redriven = outbox.json(&["dead-letters", "redrive", "--error-pattern", group["error"].as_str().unwrap()]);
        assert_eq!(redriven["affected"], group["events"]);
    }

    // An error can quote a payload, and no erasure reaches the audit log.
    outbox.sql(
        "INSERT INTO outbox.dead_letters
         SELECT 99, gen_random_uuid(), 'order', '1', 'created', '{}', NULL, NULL, NULL, now(), 1, 'failed', 'ada@example'",
    );
    assert_eq!(outbox.json(&["dead-letters", "redrive", "--error", "ada@example"])["affected"], 1);
    let audited = "SELECT DISTINCT coalesce(filter->>'error', filter->>'error_pattern') FROM outbox.audit";
    assert_eq!(outbox.sql(audited).trim(), "(hidden)");
}
