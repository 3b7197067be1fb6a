//! Assembles a consumer from three parts:
//!
//! 1. A `Source` receives from the broker and stores the events in the local queue, in the consumer's own schema.
//! 2. An embedded relay reads that queue, through one route that holds the limits and the retry settings.
//! 3. A `Dispatcher` is that route's publisher. It runs each event's chain.
//!
//! The source and the dispatcher share a `TypeRecord`, which lists the event types that any deployed version of the
//! consumer handles, and those that this version ignores.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::ConfigError;
use outbox_pg::unstable::{HandlerPool, LocalQueue, ServerFence};
use outbox_pg::{Outbox, Partition, PgConfig, SchemaName};
use outbox_relay::source::{IntakeHealth, Source, SourceConfig};
use outbox_relay::{PgRelay, PgRelayBuilder, RouteConfig};
use sqlx::PgPool;

use super::route::fit_to_handlers;
use crate::admission::TypeRecord;
use crate::dispatcher::Dispatcher;
use crate::group::GroupPolicy;
use crate::handler_database::{HandlerDatabase, Tables};
use crate::health::HandlerMetrics;
use crate::ignored::IgnoredTypes;
use crate::registry::{ChainSettings, Chains, Registry};
use crate::sharing::Mode;
use crate::transactions::server_timeout_for;

const DEFAULT_CONCURRENCY: u32 = 8;

/// The default concurrency exceeds the highest limit of any one handler by this much, so that other event types still
/// get connections.
const RESERVED_CONNECTIONS: u32 = 2;

/// Creates the dispatcher, the source and the relay between them. The settings must be valid.
pub(super) fn assemble<S: Send + Sync + 'static>(
    database: PgConfig,
    source: SourceConfig,
    handlers: HandlerSettings<S>,
    relay: RelaySettings,
) -> Result<Parts, ConfigError> {
    // Handlers write to the service's own outbox, while the source and the relay work on the local queue.
    let outbox = Arc::new(Outbox::new(database.schema.clone()));
    let queue_database = database.with_schema(queue_schema(&source.name)?);

    // The relay and the handlers share this fence. It keeps a handler from committing on another database server than
    // the one from which the relay has read its event.
    let fence = ServerFence::default();
    let queue = local_queue(&source, &queue_database, &relay).with_server_fence(fence.clone());

    let group_size = handlers.group_size;
    let tables = Tables { queue, outbox };
    let dispatcher = handlers.into_dispatcher(&source.name, &queue_database, tables)?;
    let type_record = Arc::clone(&dispatcher.type_record);

    let source = build_source(source, &queue_database, &type_record)?;
    let source_health = source.health();

    let relay = relay.into_relay(queue_database, source, dispatcher, group_size, fence);
    Ok(Parts { relay, source_health, type_record })
}

/// A consumer whose relay is not built yet.
pub(super) struct Parts {
    pub(super) relay: PgRelayBuilder,
    pub(super) source_health: Arc<IntakeHealth>,
    pub(super) type_record: Arc<TypeRecord>,
}

/// The handlers, and the settings for running them. The methods of `ConsumerBuilder` describe each.
pub(super) struct HandlerSettings<S> {
    pub(super) registry: Registry<S>,
    pub(super) state: S,
    pub(super) ignored: IgnoredTypes,
    pub(super) wait: Duration,
    pub(super) pool: Option<PgPool>,
    pub(super) concurrency: Option<u32>,
    pub(super) group_size: Option<u32>,
    pub(super) timeout: Duration,
}

impl<S: Send + Sync + 'static> HandlerSettings<S> {
    fn into_dispatcher(
        self,
        name: &str,
        queue_database: &PgConfig,
        tables: Tables,
    ) -> Result<Dispatcher<S>, ConfigError> {
        let chain_settings = self.chain_settings();
        let handled_types = self.registry.handled_types();
        let type_record = TypeRecord::new(handled_types, self.ignored, queue_database.schema.clone(), self.wait);
        let chains = self.registry.into_chains(name, chain_settings);

        let concurrency = self.concurrency.unwrap_or_else(|| default_concurrency(&chains));
        let pool = HandlerPool::new(queue_database, self.pool, concurrency, server_timeout_for(self.timeout))?;

        Ok(Dispatcher {
            name: name.to_owned(),
            chains: Arc::new(chains),
            state: Arc::new(self.state),
            database: HandlerDatabase::new(pool, tables),
            group_policy: GroupPolicy::default(),
            type_record: Arc::new(type_record),
            concurrency: concurrency as usize,
        })
    }

    pub(super) fn chain_settings(&self) -> ChainSettings {
        let has_groups = self.group_size.is_some_and(|size| size > 1);
        ChainSettings {
            default_timeout: self.timeout,
            default_group_mode: if has_groups { Mode::Grouped } else { Mode::Alone },
        }
    }
}

/// The settings of the embedded relay.
pub(super) struct RelaySettings {
    pub(super) route: RouteConfig,
    pub(super) replica_name: Option<String>,
    /// How long handled events are kept. `None` deletes them at once.
    pub(super) history: Option<Duration>,
}

impl RelaySettings {
    fn into_relay<S: Send + Sync + 'static>(
        self,
        queue_database: PgConfig,
        source: Source,
        dispatcher: Dispatcher<S>,
        group_size: Option<u32>,
        fence: ServerFence,
    ) -> PgRelayBuilder {
        let route = fit_to_handlers(self.route, &dispatcher.chains, dispatcher.concurrency, group_size);
        let metrics = Arc::new(HandlerMetrics::new(dispatcher.name.clone(), &dispatcher.chains));
        let replica_name = self.replica_name.unwrap_or_else(|| dispatcher.name.clone());

        // `publish` only registers the route with its publisher. Nothing runs yet.
        let mut relay = PgRelay::builder(queue_database)
            .with_name(replica_name)
            .with_source(source)
            .publish(route, Arc::new(dispatcher));
        if let Some(keep) = self.history {
            relay = relay.with_history(keep, Partition::Day);
        }
        relay.for_consumer(fence).with_component(metrics)
    }
}

fn queue_schema(consumer: &str) -> Result<SchemaName, ConfigError> {
    SchemaName::new(format!("consumer_{consumer}")).map_err(|error| ConfigError::new("name", error.to_string()))
}

fn local_queue(source: &SourceConfig, queue_database: &PgConfig, relay: &RelaySettings) -> LocalQueue {
    let queue = LocalQueue::new(&source.inbox, &source.name, queue_database.schema.clone());
    if relay.history.is_some() { queue.with_history() } else { queue }
}

/// Creates a source that skips the event types which `type_record` ignores.
fn build_source(
    mut config: SourceConfig,
    queue_database: &PgConfig,
    type_record: &Arc<TypeRecord>,
) -> Result<Source, ConfigError> {
    config.admission = Some(Arc::<TypeRecord>::clone(type_record));
    Source::new(queue_database, config)
}

/// Returns how many handlers run at once if the user has not set that.
pub(super) fn default_concurrency<S>(chains: &Chains<S>) -> u32 {
    let highest = chains.iter().filter_map(|(_, chain)| chain.options.concurrency).max().unwrap_or_default();
    DEFAULT_CONCURRENCY.max(highest + RESERVED_CONNECTIONS)
}
