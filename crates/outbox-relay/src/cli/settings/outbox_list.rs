//! Builds the list of the outboxes that a configuration serves.
//!
//! Each `[[consumer]]` and each queued destination has one, besides the top-level outbox.
//!
//! Each function adds its errors to `problems` and returns what it can, so that one run reports all errors.

use outbox_pg::SchemaName;
use outbox_pg::queues::Queue;

use super::layout::Layout;
use super::lookup::Lookup;
use super::route_list::RouteList;
use super::section::Section;
use super::{Database, History, Needs, Outbox, OutboxKind, RouteSettings, TenantDiscovery};
use super::{broker_table, combination, consumer, queues};
use crate::admin::failure::problem::InvalidInput;

/// Lists the outboxes that the relay serves: `top_level`, unless the configuration has only `[[consumer]]` tables, and
/// then the consumers. Each is followed by its queues.
pub(super) fn read(
    lookup: &Lookup<'_>,
    top_level: Outbox,
    needs: Needs,
    problems: &mut Vec<InvalidInput>,
) -> Vec<Outbox> {
    // `check_consumers` below reports it if there are more consumers than the limit.
    let mut consumers = Vec::new();
    for index in lookup.merged.consumers().take(consumer::MAX_CONSUMERS) {
        consumers.extend(read_consumer_outbox(lookup, index, &top_level, needs, problems));
    }

    let layout = Layout::of(lookup.merged);
    let mut served = if layout.serves_main() { vec![top_level] } else { Vec::new() };
    served.extend(consumers);
    broker_table::refuse_shared_line_streams(&served, problems);

    let with_queues: Vec<Outbox> = served.into_iter().flat_map(Outbox::followed_by_queues).collect();
    combination::check_consumers(lookup, &with_queues, layout, problems);
    with_queues
}

/// The parts of the top-level outbox that follow from its routes.
pub(super) struct TopLevelOutbox {
    kind: OutboxKind,
    routes: Vec<RouteSettings>,
    queues: Vec<Queue>,
}

impl TopLevelOutbox {
    /// `tenants` is the `[outboxes]` section. With it, this outbox is only a template, which every tenant uses.
    pub(super) fn read(
        lookup: &Lookup<'_>,
        routes: RouteList,
        schema: &SchemaName,
        tenants: Option<&TenantDiscovery>,
        problems: &mut Vec<InvalidInput>,
    ) -> Self {
        let own_queues = if tenants.is_some() {
            queues::refuse_with_outboxes(lookup, &routes.valid, problems);
            Vec::new()
        } else {
            queues::read(lookup, &routes.valid, schema, problems)
        };

        let kind = if tenants.is_some() { OutboxKind::Tenant } else { OutboxKind::Main };
        Self { kind, routes: routes.valid, queues: own_queues }
    }

    pub(super) fn into_outbox(self, database: Database, history: Option<History>) -> Outbox {
        let name = database.schema.as_str().to_owned();
        Outbox { name, kind: self.kind, database, routes: self.routes, queues: self.queues, history }
    }
}

/// Reads one `[[consumer]]`, which shares the database and the history setting of `top_level`. Returns `None` if it is
/// invalid.
fn read_consumer_outbox(
    lookup: &Lookup<'_>,
    index: usize,
    top_level: &Outbox,
    needs: Needs,
    problems: &mut Vec<InvalidInput>,
) -> Option<Outbox> {
    let routes = RouteList::read_of_consumer(lookup, index, needs, problems);

    // Each route needs connections, so `database.max_connections` must suffice for this consumer's routes too.
    if let Some(pg) = &top_level.database.pg
        && let Some(filters) = &routes.filters
        && let Err(error) = pg.check_routes(filters)
    {
        problems.push(Section::new(lookup, "database").invalid_field(error));
    }

    let (consumer, schema) = consumer::read_consumer_table(lookup, index, problems)?;
    Some(Outbox {
        name: schema.as_str().to_owned(),
        kind: OutboxKind::Consumer(consumer),
        database: top_level.database.with_schema(&schema),
        queues: queues::read(lookup, &routes.valid, &schema, problems),
        routes: routes.valid,
        history: top_level.history,
    })
}
