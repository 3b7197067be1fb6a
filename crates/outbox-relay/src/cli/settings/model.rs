//! Builds the typed settings from the parsed values, one section at a time.
//!
//! Each section's reader adds its errors to `problems` and returns what it can, so that one run reports all errors. A
//! value that cannot be parsed has already been reported by `resolve`, and reads as its default here.
//!
//! The top-level keys describe the outbox in `database.schema`, which the `[[route]]` tables publish. `outbox_list`
//! reads it and adds the other outboxes.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::SecretSource;
use outbox_pg::wal::CaptureConfig;
use outbox_pg::{Partition, PgConfig};

use super::database::DatabaseSection;
use super::keys::Value;
use super::lookup::Lookup;
use super::route_list::RouteList;
use super::section::Section;
use super::{Admin, History, Log, LogFormat, Needs, Settings, WakeupMode, format_duration};
use super::{admin, capture, database, outbox_list, outboxes, show, traces};
use crate::admin::failure::problem::InvalidInput;
use crate::pg_relay::builder::{DOORBELL_FALLBACK, RETENTION_PERIODS};

/// Builds the settings, or else returns all errors.
///
/// `needs` says which sections the command requires. `problems` has the errors from the earlier steps of loading.
pub(super) fn build(
    lookup: &Lookup<'_>,
    needs: Needs,
    mut problems: Vec<InvalidInput>,
) -> Result<Settings, Vec<InvalidInput>> {
    let top_level_routes = RouteList::read_top_level(lookup, needs, &mut problems);
    let Some(database_section) = read_database(lookup, needs, &top_level_routes, &mut problems) else {
        // These sections need no database, so their errors can still be reported.
        ProcessSections::read(lookup, None, &mut problems);
        return Err(problems);
    };

    let tenant_discovery = outboxes::read(lookup, &database_section.pg, &mut problems);
    let process = ProcessSections::read(lookup, database_section.login(), &mut problems);
    let history = read_history(lookup, &mut problems);
    let top_level_database = database_section.into_database(process.operator_login(lookup));

    let routes = top_level_routes.valid;
    let has_tenants = tenant_discovery.is_some();
    let top_level =
        outbox_list::read_top_level(lookup, routes, top_level_database.clone(), history, has_tenants, &mut problems);
    let served_outboxes = outbox_list::read(lookup, top_level, needs, &mut problems);
    let dead_letter_retention = read_retention(&Section::new(lookup, "dead_letters"), &mut problems);

    if !problems.is_empty() {
        return Err(problems);
    }
    // This is missing only if the section is invalid, which has been reported.
    let Some(admin_settings) = process.admin else { return Err(problems) };

    let effective_values = show::all(lookup.values, lookup.merged, &served_outboxes);
    let relay = Section::new(lookup, "relay");
    Ok(Settings {
        database: top_level_database,
        outboxes: served_outboxes,
        tenant_discovery,
        relay_name: relay.text("name").unwrap_or_default(),
        wakeup: read_wakeup(&relay),
        crash_detection: relay.is_on("crash_detection"),
        dead_letter_retention,
        capture: process.capture,
        wal_url: process.wal_url,
        admin: admin_settings,
        log: read_log(lookup),
        traces: process.traces,
        brokers: lookup.merged.registry.brokers,
        effective_values,
        // These are not in the parsed values. `loading` fills them in, from the command line and the environment.
        config_flags: Vec::new(),
        trace_warnings: Vec::new(),
    })
}

/// Reads `[database]`. Returns `None` if `database.schema` is invalid, so that no outbox can be built.
fn read_database(
    lookup: &Lookup<'_>,
    needs: Needs,
    top_level_routes: &RouteList,
    problems: &mut Vec<InvalidInput>,
) -> Option<DatabaseSection> {
    // `[outboxes]` can list URLs of its own, which replace `database.url`.
    if needs.database && !outboxes::has_own_urls(lookup) {
        database::require_url(lookup, problems);
    }

    database::read(lookup, top_level_routes.filters.as_ref(), problems)
}

/// The sections that configure the whole process, and can be validated without an outbox.
struct ProcessSections {
    /// `None` if the section is invalid.
    admin: Option<Admin>,
    traces: Option<traces::Config>,
    wal_url: Option<SecretSource>,
    capture: Option<CaptureConfig>,
}

impl ProcessSections {
    /// `relay_login` is the connection that `[database]` describes, if any. The admin API uses it by default.
    fn read(lookup: &Lookup<'_>, relay_login: Option<&PgConfig>, problems: &mut Vec<InvalidInput>) -> Self {
        let admin_settings = admin::read(lookup, relay_login, problems);
        let trace_settings = traces::read(lookup, problems);
        let wal_url = capture::read_wal_url(lookup, problems);
        let capture_settings = capture::read(lookup, wal_url.clone(), problems);
        Self { admin: admin_settings, traces: trace_settings, wal_url, capture: capture_settings }
    }

    /// The login of `admin.database_url`, if that is set. An operator's command switches to it if the relay's login
    /// lacks the operator role.
    fn operator_login(&self, lookup: &Lookup<'_>) -> Option<Arc<PgConfig>> {
        if !admin::has_own_login(lookup) {
            return None;
        }
        self.admin.as_ref()?.pg.clone().map(Arc::new)
    }
}

/// Returns `None` if history is off.
fn read_history(lookup: &Lookup<'_>, problems: &mut Vec<InvalidInput>) -> Option<History> {
    let section = Section::new(lookup, "history");
    let keep = read_retention(&section, problems)?;

    let is_monthly = section.is_choice("partition", "month");
    Some(History { keep, partition: if is_monthly { Partition::Month } else { Partition::Day } })
}

/// Reads the section's `keep`. Returns `None` if it is `off`.
fn read_retention(section: &Section<'_>, problems: &mut Vec<InvalidInput>) -> Option<Duration> {
    let Some(Value::OptionalDuration(Some(keep))) = section.value("keep") else { return None };

    if !RETENTION_PERIODS.contains(&keep) {
        let problem = format!("must be 1h to 36500d, or `off`, got {}", format_duration(keep));
        problems.push(section.problem("keep", problem));
    }
    Some(keep)
}

fn read_wakeup(relay: &Section<'_>) -> WakeupMode {
    if relay.is_choice("wakeup", "poll") {
        WakeupMode::Poll
    } else {
        WakeupMode::Doorbell { fallback: relay.duration("poll_interval").unwrap_or(DOORBELL_FALLBACK) }
    }
}

fn read_log(lookup: &Lookup<'_>) -> Log {
    let section = Section::new(lookup, "log");
    let format = if section.is_choice("format", "json") { LogFormat::Json } else { LogFormat::Text };

    // The key accepts only the names of levels, so they always parse.
    let level = section.text("level").and_then(|name| name.parse().ok()).unwrap_or(tracing::Level::INFO);
    Log { format, level }
}
