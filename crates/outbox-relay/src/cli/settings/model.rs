//! Builds the typed settings from the parsed values, one section at a time.
//!
//! Each section's reader adds its errors to `problems` and returns what it can, so that one run reports all errors. A
//! value that cannot be parsed has already been reported by `resolve`, and reads as its default here.
//!
//! The *main* outbox is the one in `database.schema`, which the top-level `[[route]]` tables publish. Each
//! `[[consumer]]` has another outbox, and so has each destination with `queue = true` (its *queue*).

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Routes as RouteFilters, SecretSource};
use outbox_pg::wal::CaptureConfig;
use outbox_pg::{Partition, PgConfig};

use super::keys::Value;
use super::layout::Layout;
use super::lookup::Lookup;
use super::section::Section;
use super::{Admin, History, Log, LogFormat, Needs, Outbox, OutboxKind, RouteSettings};
use super::{Settings, Wakeup, format_duration};
use super::{admin, broker_table, capture, combination, consumer, database, outboxes, queues, routes, show, traces};
use crate::admin::failure::problem::InvalidInput;
use crate::pg_relay::builder::{DOORBELL_FALLBACK, RETENTION_PERIODS};

/// Builds the settings, or else returns all errors. `problems` has those that earlier steps of loading have found.
pub(super) fn build(
    lookup: &Lookup<'_>,
    needs: Needs,
    mut problems: Vec<InvalidInput>,
) -> Result<Settings, Vec<InvalidInput>> {
    let list = RouteList::read(lookup, RouteOwner::TopLevel, needs, &mut problems);

    if needs.database && !outboxes::has_own_urls(lookup) {
        database::require_url(lookup, &mut problems);
    }
    let Some(connection) = database::read(lookup, list.filters.as_ref(), &mut problems) else {
        // `database.schema` is invalid, so no outbox can be built. Still report the errors of the other sections.
        read_top_level_kind(lookup, &list, &mut problems);
        ProcessSections::read(lookup, None, &mut problems);
        return Err(problems);
    };

    let tenant_discovery = outboxes::read(lookup, connection.config(), &mut problems);
    let queues = if tenant_discovery.is_some() {
        queues::refuse_with_outboxes(lookup, &list.routes, &mut problems);
        Vec::new()
    } else {
        queues::read(lookup, &list.routes, &connection.config().schema, &mut problems)
    };
    let kind = match read_top_level_kind(lookup, &list, &mut problems) {
        // With `[outboxes]`, the top-level routes are only a template, which every tenant uses.
        OutboxKind::Main if tenant_discovery.is_some() => OutboxKind::Tenant,
        kind => kind,
    };

    let mut database = connection.into_database();
    let ProcessSections { admin, traces, wal_url, capture } =
        ProcessSections::read(lookup, database.pg.as_ref(), &mut problems);
    if let Some(admin) = &admin
        && admin::has_own_login(lookup)
    {
        database.operator_login = admin.pg.clone().map(Arc::new);
    }

    let name = database.schema.as_str().to_owned();
    let history = read_history(lookup, &mut problems);
    let main = Outbox { name, kind, database: database.clone(), routes: list.routes, queues, history };
    let outboxes = read_outboxes(lookup, main, needs, &mut problems);
    let dead_letter_retention = read_retention(&Section::new(lookup, "dead_letters"), &mut problems);

    let admin = match admin {
        Some(admin) if problems.is_empty() => admin,
        _ => return Err(problems),
    };
    let relay = Section::new(lookup, "relay");
    Ok(Settings {
        database,
        outboxes,
        tenant_discovery,
        relay_name: relay.text("name").unwrap_or_default(),
        wakeup: read_wakeup(&relay),
        crash_detection: relay.is_on("crash_detection"),
        dead_letter_retention,
        capture,
        wal_url,
        admin,
        log: read_log(lookup),
        traces,
        brokers: lookup.merged.registry.brokers,
        effective_values: show::all(lookup.values, lookup.merged),
        // These are not in the parsed values. `loading` fills them in, from the command line and the environment.
        config_flags: Vec::new(),
        trace_warnings: Vec::new(),
    })
}

/// The routes of one outbox.
struct RouteList {
    /// The routes that are valid.
    routes: Vec<RouteSettings>,
    /// The `match` filters of all routes together. `None` if there is no route, or if any is invalid.
    filters: Option<RouteFilters>,
}

#[derive(Clone, Copy)]
enum RouteOwner {
    /// The `[[route]]` tables.
    TopLevel,
    /// The `[[consumer.route]]` tables of the consumer with this index.
    Consumer(usize),
}

impl RouteList {
    fn read(lookup: &Lookup<'_>, owner: RouteOwner, needs: Needs, problems: &mut Vec<InvalidInput>) -> Self {
        let (consumer_index, is_served) = match owner {
            RouteOwner::TopLevel => (None, Layout::of(lookup.merged).serves_main()),
            RouteOwner::Consumer(index) => (Some(index), true),
        };

        let routes = routes::read(lookup, consumer_index, problems);
        if needs.route && is_served {
            routes::require(lookup, consumer_index, problems);
        }
        let filters = routes::combine_filters(lookup, consumer_index, &routes, problems);
        Self { routes, filters }
    }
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
        let admin = admin::read(lookup, relay_login, problems);
        let traces = traces::read(lookup, problems);
        let wal_url = capture::read_wal_url(lookup, problems);
        let capture = capture::read(lookup, wal_url.clone(), problems);
        Self { admin, traces, wal_url, capture }
    }
}

/// Finds out whose events the top-level routes publish. With `[source]`, the whole file describes one consumer.
/// Otherwise they are the service's own events, which no route may discard.
fn read_top_level_kind(lookup: &Lookup<'_>, list: &RouteList, problems: &mut Vec<InvalidInput>) -> OutboxKind {
    if !lookup.merged.has_section("source") {
        consumer::refuse_discard(&list.routes, problems);
        return OutboxKind::Main;
    }

    match consumer::read_top_level_consumer(lookup, list.filters.as_ref(), problems) {
        Some(consumer) => OutboxKind::Consumer(consumer),
        // The errors of `[source]` have been reported. Validate the rest as if the section were not there.
        None => OutboxKind::Main,
    }
}

/// Lists the outboxes that the relay serves: the main outbox, unless the configuration has only consumers, and then the
/// consumers. Each is followed by its queues.
fn read_outboxes(lookup: &Lookup<'_>, main: Outbox, needs: Needs, problems: &mut Vec<InvalidInput>) -> Vec<Outbox> {
    // `combination::check` below reports it if there are more consumers than the limit.
    let mut configured = Vec::new();
    for index in lookup.merged.consumers().take(consumer::MAX_CONSUMERS) {
        if let Some(consumer) = read_consumer(lookup, index, &main, needs, problems) {
            configured.push(consumer);
        }
    }

    let layout = Layout::of(lookup.merged);
    if layout.serves_main() {
        configured.insert(0, main);
    }
    broker_table::check_line_streams(&configured, problems);

    let with_queues: Vec<Outbox> = configured.into_iter().flat_map(Outbox::followed_by_queues).collect();
    combination::check(lookup, &with_queues, layout, problems);
    with_queues
}

/// Reads one `[[consumer]]`, which shares the database and the history setting of `main`. Returns `None` if it is
/// invalid.
fn read_consumer(
    lookup: &Lookup<'_>,
    index: usize,
    main: &Outbox,
    needs: Needs,
    problems: &mut Vec<InvalidInput>,
) -> Option<Outbox> {
    let RouteList { routes, filters } = RouteList::read(lookup, RouteOwner::Consumer(index), needs, problems);

    // Each route needs connections, so `database.max_connections` must suffice for this consumer's routes too.
    if let Some(pg) = &main.database.pg
        && let Some(filters) = &filters
        && let Err(error) = pg.check_routes(filters)
    {
        problems.push(Section::new(lookup, "database").invalid_field(error));
    }

    let (consumer, schema) = consumer::read_consumer_table(lookup, index, filters.as_ref(), problems)?;
    Some(Outbox {
        name: schema.as_str().to_owned(),
        kind: OutboxKind::Consumer(consumer),
        database: main.database.with_schema(&schema),
        queues: queues::read(lookup, &routes, &schema, problems),
        routes,
        history: main.history,
    })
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

fn read_wakeup(relay: &Section<'_>) -> Wakeup {
    if relay.is_choice("wakeup", "poll") {
        Wakeup::Poll
    } else {
        Wakeup::Doorbell { fallback: relay.duration("poll_interval").unwrap_or(DOORBELL_FALLBACK) }
    }
}

fn read_log(lookup: &Lookup<'_>) -> Log {
    let section = Section::new(lookup, "log");
    let format = if section.is_choice("format", "json") { LogFormat::Json } else { LogFormat::Text };

    // The key accepts only the names of levels, so they always parse.
    let level = section.text("level").and_then(|name| name.parse().ok()).unwrap_or(tracing::Level::INFO);
    Log { format, level }
}
