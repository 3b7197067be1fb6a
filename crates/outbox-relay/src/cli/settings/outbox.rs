//! One of the outboxes that a configuration serves.
//!
//! It is the service's own, a consumer's local queue, a destination's queue or a tenant. In method names, "queue" alone
//! always means a destination's.
//!
//! The database may also have recorded consumers and destinations' queues that this configuration does not have.

use outbox_pg::queues::Queue;
use outbox_pg::{PgConfig, SchemaName};

use super::consumer_settings::{Consumer, SCHEMA_PREFIX};
use super::{Database, DestinationSettings, History, RouteSettings};
use crate::admin::failure::CommandError;
use crate::command_line::with_outbox;
use crate::pg_relay::destination::queue_route;

/// The settings of one outbox: a service's own, a consumer's local queue, a destination's queue or a tenant.
#[derive(Debug, Clone)]
pub(crate) struct Outbox {
    /// The name for `--outbox`, the console and metrics.
    pub(crate) name: String,
    pub(crate) kind: OutboxKind,
    pub(crate) database: Database,
    /// The routes that its relay runs, in order. Empty if none is configured and the command requires none.
    pub(crate) routes: Vec<RouteSettings>,
    /// The queues of its destinations. Each is an outbox too.
    pub(crate) queues: Vec<Queue>,
    /// Retention of published events; `None` disables history.
    pub(crate) history: Option<History>,
}

impl Outbox {
    /// Describes a consumer that was found in the database under `schema`. Its routes are unknown.
    pub(crate) fn recorded_consumer(database: &Database, schema: &SchemaName) -> Self {
        Self {
            name: schema.as_str().to_owned(),
            kind: OutboxKind::RecordedConsumer,
            database: database.with_schema(schema),
            routes: Vec::new(),
            queues: Vec::new(),
            history: None,
        }
    }

    /// Adds `--outbox` to the commands that `text` quotes, if they would leave this outbox out without it.
    pub(crate) fn complete_commands(&self, text: &str) -> String {
        if self.is_recorded_consumer() { with_outbox(text, &self.name) } else { text.to_owned() }
    }

    /// The destinations of all routes, in configuration order.
    pub(crate) fn destinations(&self) -> impl Iterator<Item = &DestinationSettings> {
        self.routes.iter().flat_map(|route| &route.destinations)
    }

    pub(crate) fn destination(&self, name: &str) -> Option<&DestinationSettings> {
        self.destinations().find(|destination| destination.name.as_deref() == Some(name))
    }

    pub(crate) fn has_route(&self, name: &str) -> bool {
        self.routes.iter().any(|route| route.config.name == name)
    }

    pub(crate) const fn schema(&self) -> &SchemaName {
        &self.database.schema
    }

    /// The connection settings. Fails if no database URL is configured.
    pub(crate) fn pg(&self) -> Result<&PgConfig, CommandError> {
        self.database.pg.as_ref().ok_or_else(|| CommandError::Usage("database.url: is missing".to_owned()))
    }

    /// The consumer's settings, if this is the local queue of a configured consumer.
    pub(crate) const fn consumer(&self) -> Option<&Consumer> {
        if let OutboxKind::Consumer(consumer) = &self.kind { Some(consumer) } else { None }
    }

    /// Whether it is a consumer's local queue. This goes by the name and not only by the kind, because an operator can
    /// point `database.schema` at a consumer's schema, which then has the kind `Main`.
    pub(crate) fn is_local_queue(&self) -> bool {
        !self.is_queue() && !self.is_tenant() && self.name.starts_with(SCHEMA_PREFIX)
    }

    pub(crate) const fn is_queue(&self) -> bool {
        matches!(self.kind, OutboxKind::Queue(_) | OutboxKind::RecordedQueue { .. })
    }

    /// Whether it is a queue that relays no longer fill, because its destination no longer has `queue = true`.
    pub(crate) const fn is_former_queue(&self) -> bool {
        matches!(self.kind, OutboxKind::RecordedQueue { is_active: false })
    }

    /// Whether it is a consumer that only the database knows of.
    pub(crate) const fn is_recorded_consumer(&self) -> bool {
        matches!(self.kind, OutboxKind::RecordedConsumer)
    }

    pub(crate) const fn is_tenant(&self) -> bool {
        matches!(self.kind, OutboxKind::Tenant)
    }

    /// Whether services write to it. Only relays write to a queue.
    pub(crate) fn has_producers(&self) -> bool {
        !self.is_queue() && !self.is_local_queue()
    }

    /// The value of `--outbox` that selects it, or `None` for the main outbox, which needs no flag.
    pub(crate) fn flag_value(&self) -> Option<&str> {
        if matches!(self.kind, OutboxKind::Main) { None } else { Some(&self.name) }
    }

    /// What messages call it.
    pub(crate) const fn noun(&self) -> &'static str {
        match self.kind {
            OutboxKind::Main | OutboxKind::Tenant => "outbox",
            OutboxKind::Consumer(_) | OutboxKind::RecordedConsumer => "consumer",
            OutboxKind::Queue(_) | OutboxKind::RecordedQueue { .. } => "queue",
        }
    }

    /// Returns the outbox of one of its queues. That has one route, named after the destination, and keeps no history.
    pub(crate) fn outbox_of_queue(&self, queue: &Queue) -> Self {
        Self {
            name: queue.name().to_owned(),
            kind: OutboxKind::Queue(queue.clone()),
            database: self.database.with_schema(queue.schema()),
            routes: Vec::from_iter(self.route_of_queue(queue.name())),
            queues: Vec::new(),
            history: None,
        }
    }

    /// The route that delivers from the queue of the destination with this name.
    fn route_of_queue(&self, name: &str) -> Option<RouteSettings> {
        for route in &self.routes {
            let destination = route.destinations.iter().find(|destination| destination.name.as_deref() == Some(name));
            if let Some(destination) = destination {
                let config = queue_route(&route.config, name);
                return Some(RouteSettings { scope: route.scope, config, destinations: vec![destination.clone()] });
            }
        }
        None
    }

    /// Returns the tenant that was discovered with this name and database. `self` is the template with the kind
    /// `Tenant`, whose routes all tenants share.
    pub(crate) fn tenant(&self, name: String, pg: PgConfig) -> Self {
        Self {
            name,
            database: Database {
                schema: pg.schema.clone(),
                pg: Some(pg),
                operator_login: self.database.operator_login.clone(),
            },
            ..self.clone()
        }
    }

    /// Returns this outbox, and then the outbox of each of its queues.
    pub(super) fn followed_by_queues(self) -> Vec<Self> {
        let mut all: Vec<Self> = self.queues.iter().map(|queue| self.outbox_of_queue(queue)).collect();
        all.insert(0, self);
        all
    }
}

#[derive(Debug, Clone)]
pub(crate) enum OutboxKind {
    /// The outbox that the service writes to.
    Main,
    /// The local queue of a consumer.
    Consumer(Consumer),
    /// The local queue of a consumer that only the database knows of, such as a Rust consumer.
    RecordedConsumer,
    /// The queue of a destination with `queue = true`.
    Queue(Queue),
    /// A queue that only the database knows of. It is active while relays with another configuration fill it.
    RecordedQueue { is_active: bool },
    /// An outbox of `[outboxes]`. The settings hold one entry of this kind, the template for all discovered tenants.
    Tenant,
}
