//! Setting up, starting and stopping each contestant.

use outbox_services::process::Identity;

use super::connect::Worker;
use super::database::{CREATE_SOURCE, Database, EVENTS, SOURCE, Table};
use crate::Outcome;
use crate::relay_process::{self, RelayProcess};
use crate::report::Measure;

const SPILLS: Measure = Measure::new("spilled_events", "spilled events");

#[derive(Debug, Clone, Copy)]
pub(super) enum Publisher<'a> {
    Debezium(&'a Worker),
    /// The relay, reading `outbox.events`.
    Direct,
    /// The relay, capturing Debezium's table.
    Capture,
}

impl<'a> Publisher<'a> {
    pub(super) fn table(self) -> Table {
        match self {
            Self::Direct => EVENTS,
            Self::Debezium(_) | Self::Capture => SOURCE,
        }
    }

    /// Creates the tables and the replication slot. A slot contains only the events that are committed after this call.
    pub(super) async fn prepare(self, database: &mut Database, brokers: &str) -> Outcome {
        let name = database.name.clone();
        match self {
            Self::Debezium(_) => {
                database.execute(CREATE_SOURCE).await?;
                database.execute(&format!("CREATE PUBLICATION {name} FOR TABLE {}", SOURCE.name)).await?;
                database.execute(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await
            }
            Self::Direct => database.migrate().await,
            Self::Capture => {
                database.migrate().await?;
                database.execute(CREATE_SOURCE).await?;
                let config = capture_config(&name, brokers);
                let setup = relay_process::call(&database.url, &config, &["wal", "sql"])?;
                database.execute(&setup).await?;
                relay_process::call(&database.url, &config, &["wal", "init"]).map(drop)
            }
        }
    }

    /// Starts publishing. `low_latency` tunes Debezium only; the relay always has its default settings.
    pub(super) async fn start(self, database: &Database, brokers: &str, low_latency: bool) -> Outcome<Running<'a>> {
        let config = match self {
            Self::Debezium(worker) => {
                worker.add_connector(&database.name, database.port, brokers, low_latency).await?;
                return Ok(Running::Connector { worker, name: database.name.clone() });
            }
            Self::Direct => direct_config(brokers),
            Self::Capture => capture_config(&database.name, brokers),
        };
        Ok(Running::Relay(RelayProcess::start_with_config(&database.url, &config)?))
    }
}

fn direct_config(brokers: &str) -> String {
    format!("[[route]]\nkafka.brokers = '{brokers}'\nkafka.topic = 'outbox.event.{{aggregate_type}}'\n")
}

/// Returns the relay's configuration for capturing Debezium's table. The `debezium` format also selects Debezium's
/// topic names.
fn capture_config(slot: &str, brokers: &str) -> String {
    let table = SOURCE.name;
    format!(
        "[capture]\nslot = '{slot}'\n[[capture.table]]\nname = '{table}'\n\
         [[route]]\nformat = 'debezium'\nkafka.brokers = '{brokers}'\n"
    )
}

/// A contestant that has been started.
#[derive(Debug)]
pub(super) enum Running<'a> {
    Connector { worker: &'a Worker, name: String },
    Relay(RelayProcess),
}

impl Running<'_> {
    pub(super) fn process(&self) -> Identity {
        match self {
            Self::Connector { worker, .. } => worker.process(),
            Self::Relay(relay) => relay.identity(),
        }
    }

    pub(super) fn log(&self) -> String {
        match self {
            Self::Connector { worker, .. } => worker.log(),
            Self::Relay(relay) => relay.log(),
        }
    }

    /// Returns the number of events that the relay dropped from memory and had to read again.
    pub(super) async fn spills(&self) -> Outcome<Option<(Measure, f64)>> {
        let Self::Relay(relay) = self else { return Ok(None) };
        Ok(Some((SPILLS, relay_process::metric(relay.port, "outbox_events_spilled_total").await?)))
    }

    pub(super) async fn stop(self) -> Outcome {
        match self {
            Self::Connector { worker, name } => worker.remove_connector(&name).await,
            Self::Relay(relay) => relay.stop(),
        }
    }
}
