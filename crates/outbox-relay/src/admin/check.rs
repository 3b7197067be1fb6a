//! The database checks of `outbox-relay check --connect`.
//!
//! Each check returns [`Finding`]s, which say whether the database suits the relay's configuration.

use std::fmt::Display;
use std::time::Duration;

use outbox_pg::adopt::check_cutovers;
use outbox_pg::check::{self as pg_check, Facts};
use outbox_pg::{Doorbell, PgConfig, SchemaName, layout, retention};
use serde::Serialize;
use sqlx::PgConnection;

use super::database::{Database, connect, run_query};
use super::error::{AdminError, Result};
use crate::admin::failure::with_causes;

/// The most findings that are shown for each outbox, if several are checked. One missing role causes about 30 findings,
/// which would bury those of the other outboxes.
const MAX_FINDINGS: usize = 4;

const PREPARE_WITH_DOORBELL: &str = "max_prepared_transactions is above 0, but PREPARE TRANSACTION fails if the \
    transaction writes an event while a relay is idle; if producers use two-phase commit (XA), run \
    `outbox-relay migrate up --no-doorbell` and set relay.wakeup = \"poll\"";

/// What a relay's configuration requires of the database.
#[derive(Debug)]
pub(crate) struct Requirements<'a> {
    /// Whether applications write to the outbox in their own transactions.
    pub(crate) has_producers: bool,
    pub(crate) keeps_history: bool,
    pub(crate) expires_dead_letters: bool,
    /// Whether the relay copies events from the write-ahead log.
    pub(crate) captures: bool,
    /// `Some` if the relay uses the doorbell. It is then the interval at which it polls for missed notifications.
    pub(crate) doorbell_fallback: Option<Duration>,
    /// The connection settings of `database.url`, which leads to the main database. An outbox may be in another.
    pub(crate) relay_login: Option<&'a PgConfig>,
    /// The connection settings of the HTTP API, if it is served.
    pub(crate) api_login: Option<&'a PgConfig>,
}

impl Requirements<'_> {
    const fn uses_doorbell(&self) -> bool {
        self.doorbell_fallback.is_some()
    }
}

/// The connections that a check tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Connections {
    /// Only the one on which the checks run.
    Main,
    /// Also that of the API, and the one that listens for the doorbell.
    All,
}

/// One line in the output of `check`.
#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    /// What was checked, such as `database` or `capture`.
    pub(crate) about: &'static str,
    pub(crate) severity: Grade,
    pub(crate) text: String,
    /// The outbox that the finding concerns, if there are many.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) outbox: Option<String>,
}

impl Finding {
    pub(crate) const fn new(about: &'static str, severity: Grade, text: String) -> Self {
        Self { about, severity, text, outbox: None }
    }

    fn database_warning(text: impl Into<String>) -> Self {
        Self::new("database", Grade::Warning, text.into())
    }

    fn database_error(text: impl Into<String>) -> Self {
        Self::new("database", Grade::Error, text.into())
    }

    /// Converts a finding of the `outbox_pg` crate.
    pub(super) fn from_pg(about: &'static str, found: pg_check::Finding) -> Self {
        let severity = if found.severity == pg_check::Severity::Error { Grade::Error } else { Grade::Warning };
        Self::new(about, severity, found.text)
    }
}

impl From<AdminError> for Finding {
    fn from(error: AdminError) -> Self {
        Self::database_error(error.message)
    }
}

/// The severity of a [`Finding`]. Unlike the `Severity` of `outbox_pg`, it can also say that a check has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Grade {
    Ok,
    Warning,
    Error,
}

/// Checks that a relay with these requirements could run on the database.
///
/// Fails if the database cannot be reached, or if its layout, facts or publications cannot be read. Any other check
/// reports its own failure as a finding, so that the remaining ones still run.
pub(super) async fn check_database(
    database: &mut Database,
    requirements: &Requirements<'_>,
    connections: Connections,
) -> Result<Vec<Finding>> {
    let outbox_config = database.config()?.clone();
    let (connection, schema) = database.ensure_open().await?;

    // Reading the facts fails on an unsupported product with an obscure error. The layout names the product.
    let layout = run_query(schema, layout::read(connection, schema)).await?;

    // The other checks would wait for such a lock.
    let read_locks = pg_check::lasting_locks(connection, schema);
    let locks = run_query(schema, read_locks).await.map_err(|error| error.explained_by(&layout))?;
    if !locks.is_empty() {
        return Ok(locks.into_iter().map(Finding::database_error).collect());
    }

    let read_facts = pg_check::facts(connection, schema);
    let facts = run_query(schema, read_facts).await.map_err(|error| error.explained_by(&layout))?;

    let mut findings = vec![summary(&facts)];
    findings.extend(check_schema(&facts, connection, schema).await);

    if requirements.captures
        && let Some(problem) = layout.capture_problem()
    {
        findings.push(Finding::database_error(problem));
    }
    if requirements.keeps_history {
        findings.extend(check_publications(connection, schema).await?);
    }
    findings.extend(check_doorbell_trigger(requirements, &facts));
    findings.extend(check_retention(requirements, connection, schema).await);

    if connections == Connections::All {
        findings.extend(check_api_login(requirements, &outbox_config, connection).await);
        findings.extend(check_listener(requirements, &outbox_config, &facts).await);
    }
    Ok(findings)
}

fn summary(facts: &Facts) -> Finding {
    let Facts { server_major, database, schema, role, .. } = facts;
    let text = format!("PostgreSQL {server_major}, database {database}, schema {schema}, role {role}");
    Finding::new("database", Grade::Ok, text)
}

/// Reports what is wrong in `facts`, and with the cut-overs that forward rows to this outbox.
async fn check_schema(facts: &Facts, connection: &mut PgConnection, schema: &SchemaName) -> Vec<Finding> {
    let mut findings = from_pg_findings(facts.findings());
    match check_cutovers(connection, schema).await {
        Ok(of_cutovers) => findings.extend(from_pg_findings(of_cutovers)),
        Err(error) => findings.insert(0, Finding::database_warning(format!("cut-overs: {}", with_causes(&error)))),
    }
    findings
}

fn from_pg_findings(findings: Vec<pg_check::Finding>) -> Vec<Finding> {
    findings.into_iter().map(|found| Finding::from_pg("database", found)).collect()
}

/// Warns of each logical replication publication whose subscribers would stop when the history gets a new partition.
async fn check_publications(connection: &mut PgConnection, schema: &SchemaName) -> Result<Vec<Finding>> {
    let warnings = run_query(schema, pg_check::partition_publications(connection, schema)).await?;
    Ok(warnings.into_iter().map(Finding::database_warning).collect())
}

/// Checks that the doorbell trigger exists exactly if the relay uses it, and that it cannot break two-phase commits.
fn check_doorbell_trigger(requirements: &Requirements<'_>, facts: &Facts) -> Option<Finding> {
    let has_trigger = facts.table.as_ref()?.has_doorbell;

    match (requirements.uses_doorbell(), has_trigger) {
        (true, false) => Some(Finding::database_warning(
            "relay.wakeup is \"doorbell\", but the doorbell trigger is missing or disabled, so an idle relay polls: \
             if it was removed on purpose, set relay.wakeup = \"poll\"; otherwise run \
             `outbox-relay migrate up --doorbell`",
        )),
        (false, true) => Some(Finding::database_warning(
            "relay.wakeup is \"poll\", but producers still run the doorbell trigger: run `outbox-relay migrate up \
             --no-doorbell` if no other relay uses it",
        )),
        (true, true) if requirements.has_producers && facts.allows_prepare => {
            Some(Finding::database_warning(PREPARE_WITH_DOORBELL))
        }
        _ => None,
    }
}

/// Checks the privileges needed to expire history and dead letters. A missing one is only a warning, because delivery
/// works without it.
async fn check_retention(
    requirements: &Requirements<'_>,
    connection: &mut PgConnection,
    schema: &SchemaName,
) -> Vec<Finding> {
    match missing_retention_privileges(requirements, connection, schema).await {
        Ok(warnings) => warnings,
        Err(error) => vec![error.into()],
    }
}

async fn missing_retention_privileges(
    requirements: &Requirements<'_>,
    connection: &mut PgConnection,
    schema: &SchemaName,
) -> Result<Vec<Finding>> {
    let mut warnings = Vec::new();
    if requirements.keeps_history {
        let for_history = run_query(schema, retention::missing_history_privileges(connection, schema)).await?;
        for privilege in for_history {
            let text = format!("this role cannot maintain history partitions: {privilege}");
            warnings.push(Finding::database_warning(text));
        }
    }

    if requirements.expires_dead_letters {
        let for_dead_letters = run_query(schema, retention::missing_dead_letter_privileges(connection, schema)).await?;
        for privilege in for_dead_letters {
            let text = format!("this role cannot delete expired dead letters: {privilege}");
            warnings.push(Finding::database_warning(text));
        }
    }
    Ok(warnings)
}

/// Checks that the API's separate login reaches the relay's database. `connection` was opened with `outbox_config`.
async fn check_api_login(
    requirements: &Requirements<'_>,
    outbox_config: &PgConfig,
    connection: &mut PgConnection,
) -> Option<Finding> {
    let relay = requirements.relay_login?;
    let api = requirements.api_login?;

    // There is nothing to compare if both logins are one, or if `connection` leads to another database anyway.
    let has_separate_url = api.url != relay.url;
    if !has_separate_url || !is_in_main_database(outbox_config, relay) {
        return None;
    }

    match reaches_same_database(api, connection).await {
        Ok(true) => None,
        Ok(false) => Some(Finding::database_error(
            "admin.database_url: points to a different database than database.url; the API would act on the wrong \
             events",
        )),
        Err(error) => Some(Finding::database_error(format!("admin.database_url: {}", error.message))),
    }
}

/// Whether an outbox uses the URL of `main` as it is, without overriding the database's name.
fn is_in_main_database(outbox: &PgConfig, main: &PgConfig) -> bool {
    outbox.url == main.url && outbox.dbname.is_none()
}

async fn reaches_same_database(login: &PgConfig, connection: &mut PgConnection) -> Result<bool> {
    let mut other = connect(login).await?;
    run_query(&login.schema, pg_check::is_same_database(connection, &mut other)).await
}

/// Checks that the connection that listens for the doorbell can be opened, if the relay uses the doorbell. If the
/// trigger exists, also checks that notifications arrive on it.
async fn check_listener(requirements: &Requirements<'_>, config: &PgConfig, facts: &Facts) -> Option<Finding> {
    let poll_interval = requirements.doorbell_fallback?;

    if let Err(error) = connect(&listener_config(config)).await {
        return Some(listener_warning(config, &error));
    }

    let has_trigger = facts.table.as_ref().is_some_and(|table| table.has_doorbell);
    if !has_trigger {
        return None;
    }

    // `new` rejects only invalid settings, which are not the subject of this check.
    let Ok(doorbell) = Doorbell::new(config, poll_interval) else { return None };
    match doorbell.check().await {
        Ok(()) => None,
        Err(error) => Some(listener_warning(config, &error)),
    }
}

/// Returns settings that connect to `listen_url`, if there is one.
fn listener_config(config: &PgConfig) -> PgConfig {
    let mut listener = config.clone();
    if let Some(url) = &config.listen_url {
        listener.url = url.clone();
        // This supplies rotated values of the main URL, and would override `url`.
        listener.url_source = None;
    }
    listener
}

fn listener_warning(config: &PgConfig, error: &dyn Display) -> Finding {
    let key = if config.listen_url.is_some() { "database.listen_url" } else { "database.url" };
    Finding::database_warning(format!("{key}: {error}; until this is fixed, an idle relay polls"))
}

/// Replaces all but the first few findings with their number and a hint.
pub(crate) fn shorten(findings: &mut Vec<Finding>, hint: &str) {
    if findings.len() <= MAX_FINDINGS {
        return;
    }
    let omitted = findings.len() - MAX_FINDINGS;

    // Put the errors first, so that at least one remains. They decide the exit code.
    let (errors, others): (Vec<_>, Vec<_>) = findings.drain(..).partition(|finding| finding.severity == Grade::Error);
    findings.extend(errors.into_iter().chain(others).take(MAX_FINDINGS));
    findings.push(Finding::database_warning(format!("{omitted} more findings; {hint}")));
}
