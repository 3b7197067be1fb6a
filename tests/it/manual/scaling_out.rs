//! Moves and removes tenants with the commands in `docs/guides/outboxes.md`, while a relay runs.

use std::collections::HashSet;

use outbox_testkit::services::postgres::{Options, Postgres};
use serde_json::Value;
use tokio::task::block_in_place;

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::pages::{below, page, shell};
use crate::fixtures::relay::{Relay, RelayConfig};

const STRANDED: &str = r#"code="outbox_stranded",severity="warning"} 1"#;

/// Returns SQL that writes the events with these numbers, all of one aggregate.
fn enqueue(first: u64, last: u64) -> String {
    format!(
        "SELECT acme_outbox.enqueue('order', '7', 'changed', to_json(n)) FROM generate_series({first}, {last}) AS n"
    )
}

fn schedule(schema: &str, number: u64) -> String {
    format!(
        "INSERT INTO {schema}.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
         VALUES ('order', '7', 'reminded', '{number}', now() + interval '1 day')"
    )
}

fn published(relay: &Relay) -> Vec<u64> {
    let output = relay.output();
    output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()?["payload"].as_u64()).collect()
}

async fn stranded(relay: &Relay) -> HashSet<String> {
    let (_, body) = relay.probe("/api/v1/outboxes").await;
    let problems = body["problems"].as_array().unwrap().iter().filter(|problem| problem["code"] == "outbox_stranded");
    problems.map(|problem| problem["cause"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_tenant_keeps_its_events_and_former_places_are_reported() {
    let page = page("guides/outboxes.md");
    let [toml] = below(&page, "## An outbox per shard", "toml");
    let [tenants] = below(&page, "## An outbox per shard", "sql");
    let [pause, copy, switch, clean_up] = below(&page, "## Moving a tenant", "sh");
    let old = Database::own().await;
    let new = block_in_place(|| Postgres::start(Options::default().with_own_identity())).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("outbox.toml");
    std::fs::write(&file, format!("{toml}\n\n[[route]]\nname = \"events\"\n[route.stdout]\n")).unwrap();
    let (from, to) = (old.url(), new.url());
    old.psql(tenants);
    old.psql(&format!(
        "UPDATE tenants SET url = '{from}'; INSERT INTO tenants VALUES ('initech', 'initech_outbox', '{from}')"
    ));
    let config = RelayConfig::new(&from).with_config_file(&file).with("outboxes.discovery_interval", "1s");
    expect(call(&config, "migrate up"), 0, &[]);
    old.psql("CREATE SCHEMA acme; CREATE TABLE acme.orders AS SELECT 7 AS id");
    for schema in ["acme_outbox", "globex_outbox", "initech_outbox"] {
        old.psql(&schedule(schema, 31));
    }
    new.psql("CREATE ROLE relay").unwrap();
    let relay = config.start_with(&[]).await;
    old.psql(&enqueue(1, 10));
    until("the first events are published", async || published(&relay).len() == 10).await;
    until("they are deleted", async || old.number("SELECT count(*) FROM acme_outbox.events").await == 0).await;

    let variables = [("OLD", &*from), ("NEW", &*to), ("CATALOG", &*from), ("OUTBOX__DATABASE__URL", &*from)];
    let step = |commands| shell(commands, &new, directory.path(), &variables);
    step(pause);
    until("the relay has seen the pause", async || {
        let (code, text) = call(&config, "routes pause events --outbox acme --reason moving");
        assert_eq!(code, 0, "{text}");
        !text.contains("has not seen the pause")
    })
    .await;
    old.psql(&enqueue(11, 20));
    step(copy);
    step(switch);
    new.psql(&enqueue(21, 30)).unwrap();
    new.psql("UPDATE acme_outbox.scheduled SET due_at = now()").unwrap();
    until("all events are published", async || published(&relay).len() >= 31).await;
    assert_eq!(new.psql("SELECT id FROM acme.orders").unwrap(), "7");

    // One tenant is removed, and another only gets a new connection string.
    old.psql("DELETE FROM tenants WHERE name = 'globex'");
    old.psql("UPDATE tenants SET url = url || '?application_name=other' WHERE name = 'initech'");
    let expected = [("acme", 10), ("globex", 0)].map(|(name, pending)| {
        format!(
            "outbox `{name}` was removed or moved, and its former schema \"{name}_outbox\" still has events: \
             {pending} pending, 1 scheduled, 0 dead"
        )
    });
    let expected = HashSet::from(expected);
    until("both former places are reported", async || stranded(&relay).await == expected).await;
    until("the metric reports them", async || relay.scrape().await.contains(STRANDED)).await;
    until("the relay is ready despite the warning", async || relay.probe("/readyz").await.0 == 200).await;

    step(clean_up);
    old.psql("INSERT INTO tenants SELECT 'globex', 'globex_outbox', url FROM tenants WHERE name = 'initech'");
    until("the warnings end", async || stranded(&relay).await.is_empty()).await;
    assert_eq!(relay.logged("a removed outbox"), 2, "{}", relay.log_text());
    assert_eq!(published(&relay), (1..=31).collect::<Vec<_>>());
}
