//! The same failures, with many tenants in one outbox and in an outbox each.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hyper::Request;
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_testkit::services::process::free_port;
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::create_outbox;
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, pass, until};
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::RelayConfig;

struct Tenants {
    conn: PgConnection,
    schemas: Vec<String>,
    /// The IDs of the events that the webhook has seen, whatever it answered.
    seen: Arc<Mutex<HashSet<String>>>,
}

impl Tenants {
    /// The aggregate type selects the route and the URL. The webhook refuses the payload `"poison"`.
    ///
    /// Each tenant has an aggregate for each payload, so the poison event blocks no other event.
    async fn enqueue(&mut self, tenant: usize, aggregate_type: &str, payload: &str) -> String {
        let sql = format!("SELECT {}.enqueue($1, $2, 'changed', '\"{payload}\"')", self.schemas[tenant]);
        let query = sqlx::query_scalar(AssertSqlSafe(sql)).bind(aggregate_type).bind(format!("{tenant}-{payload}"));
        let id: Uuid = query.fetch_one(&mut self.conn).await.unwrap();
        id.to_string()
    }

    async fn enqueue_for_all(&mut self, aggregate_type: &str) -> HashSet<String> {
        let mut ids = HashSet::new();
        for tenant in 0..self.schemas.len() {
            ids.insert(self.enqueue(tenant, aggregate_type, "fine").await);
        }
        ids
    }

    async fn wait_seen(&self, ids: &HashSet<String>, what: &str) {
        until(what, async || ids.is_subset(&self.seen.lock().unwrap())).await;
    }
}

fn respond(request: &Request<Bytes>, seen: &Mutex<HashSet<String>>) -> Reply {
    seen.lock().unwrap().insert(request.headers()["webhook-id"].to_str().unwrap().to_owned());
    match (request.uri().path(), String::from_utf8_lossy(request.body()).contains("poison")) {
        (path, _) if path.starts_with("/hang") => Reply::Hang,
        (_, true) => Reply::status(422),
        (_, false) => Reply::status(204),
    }
}

async fn failures_stay_isolated(is_many: bool) {
    let db = Database::shared(if is_many { "isolation_many" } else { "isolation_one" });
    // The tenants outnumber the relay's connections and the tenants whose URLs hang.
    let count = if is_full() { 100 } else { 10 };
    let connections = if is_full() { "20" } else { "8" };
    let hanging_urls = if is_full() { 12 } else { 9 };
    let schemas = (0..count).map(|tenant| if is_many { format!("t{tenant}") } else { "outbox".to_owned() });
    let mut tenants = Tenants { conn: db.connect().await, schemas: schemas.collect(), seen: Arc::default() };
    let (listener, seen) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::clone(&tenants.seen));
    let mut config = RelayConfig::new(&db.url())
        .with("relay.max_attempts", "2")
        .with("relay.retry_initial", "100ms")
        .with("route.0.name", "dead")
        .with("route.0.match.aggregate_type", "dead")
        .with("route.0.webhook.url", &format!("http://127.0.0.1:{}/", free_port().unwrap()))
        .with("route.0.webhook.signing", "none")
        .with("route.1.name", "hooks")
        .with("route.1.webhook.url", &format!("http://{}/{{aggregate_type}}", listener.local_addr().unwrap()))
        .with("route.1.webhook.signing", "none")
        // Hanging requests outlast the test, so nothing that waits for them can pass it.
        .with("route.1.webhook.request_timeout", "10m")
        .with("route.1.publish_timeout", "1h");
    let server = serve(listener, None, Options::default(), move |request| respond(&request, &seen));
    let _server = AbortOnDropHandle::new(tokio::spawn(server));
    if is_many {
        for schema in &tenants.schemas {
            create_outbox(&mut tenants.conn, schema).await;
        }
        config = config.with("outboxes.schemas", "t*").with("outboxes.max_connections", connections);
    }
    let relay = config.start_with(&[]).await;

    tenants.enqueue_for_all("dead").await;
    let healthy = tenants.enqueue_for_all("order").await;
    tenants.wait_seen(&healthy, "a dead route holds up no other").await;

    tenants.enqueue(0, "order", "poison").await;
    let blocked = format!("SELECT count(*) FROM {}.retries WHERE blocked", tenants.schemas[0]);
    until("other tenants' successes show that the event is at fault", async || {
        tenants.enqueue(1, "order", "fine").await;
        db.number(&blocked).await == 1
    })
    .await;

    let change_route = |change: &str, route: &str| {
        let arguments = ["routes", change, route, "--reason", "maintenance", "--all-outboxes"];
        let output = config.call(&arguments[..arguments.len() - usize::from(!is_many)]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    until("the dead route is not ready", async || relay.probe("/readyz").await.0 == 503).await;
    // The command warns if the relay has not seen the pause within a few seconds.
    until_command("the pause takes effect", async || !change_route("pause", "hooks").contains("warning")).await;
    change_route("pause", "dead");
    until("paused routes are ready", async || relay.probe("/readyz").await.0 == 200).await;
    let held = tenants.enqueue_for_all("order").await;
    pass(Duration::from_millis(500)).await;
    assert!(held.is_disjoint(&tenants.seen.lock().unwrap()));
    change_route("resume", "hooks");
    tenants.wait_seen(&held, "the route resumes").await;

    let mut hanging = HashSet::new();
    for tenant in (0..hanging_urls).cycle().take(hanging_urls * 10) {
        hanging.insert(tenants.enqueue(tenant, &format!("hang{tenant}"), "fine").await);
    }
    until("the URLs hang", async || hanging.intersection(&tenants.seen.lock().unwrap()).count() == hanging_urls).await;
    let healthy = tenants.enqueue_for_all("order").await;
    tenants.wait_seen(&healthy, "hanging URLs hold up no other").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_route_poison_event_pause_and_hanging_urls_stay_isolated_in_one_outbox() {
    Box::pin(failures_stay_isolated(false)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_route_poison_event_pause_and_hanging_urls_stay_isolated_in_many_outboxes() {
    Box::pin(failures_stay_isolated(true)).await;
}
