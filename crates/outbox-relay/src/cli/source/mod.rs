//! The parts of `run`, `migrate`, `provision`, `check` and `status` that concern consumers.
//!
//! In the configuration, a consumer's subscriptions are its `sources`. One `Source` receives from all of them.

mod reloading;

use outbox_core::{
    BrokerObject, KnownUse, Mapped, ObjectState, Progress, Provision, ProvisionError, StoreError, StoreErrorKind,
    Subscriber,
};
use outbox_pg::inbox::Inbox;
use outbox_pg::unstable::{ConsumerMigrations, has_asynchronous_standby};
use outbox_pg::{PgConfig, Role, SchemaName};

use self::reloading::ReloadingSubscriber;
use crate::admin::check::{Finding, Grade};
use crate::admin::failure::{CommandError, with_causes};
use crate::admin::is_denied;
use crate::cli::settings::{Consumer, Outbox, RouteSettings, Settings, SubscriptionSettings};
use crate::source::{FAILOVER_CAN_LOSE, SchemaAccess, Source, SourceConfig, derived_id};

/// Builds the `Source` that receives from all of a consumer's subscriptions into `database`.
pub(super) fn build(
    consumer: &Consumer,
    routes: &[RouteSettings],
    database: &PgConfig,
) -> Result<Source, CommandError> {
    // Loading ensures that a consumer has at least one subscription.
    let subscriptions = &consumer.sources;
    let mut config = SourceConfig::new(consumer.name.clone(), mapped_subscriber(&subscriptions[0])?);
    for subscription in &subscriptions[1..] {
        config.subscribers.push(mapped_subscriber(subscription)?);
    }

    // Entries in the inbox are marked with a name. The handler may add its own under the consumer's name, so these need
    // another, or it would drop every event as a duplicate. The schema serves, as it belongs to this consumer alone.
    config.inbox_name = format!("source:{}", database.schema.as_str());

    config.handler = Some(handler_identity(routes));
    config.routing = Some(consumer.routing.clone());
    config.max_backlog = consumer.max_backlog;
    config.retention = consumer.inbox_retention;
    // The binary migrates only in `migrate up`, not at startup.
    config.migrates = false;

    Source::new(database, config).map_err(|error| CommandError::failed(&error))
}

/// Returns the subscription's subscriber, wrapped in its mapping if it has one.
fn mapped_subscriber(subscription: &SubscriptionSettings) -> Result<Box<dyn Subscriber>, CommandError> {
    let subscriber = subscriber(subscription)?;
    let Some(mapping) = subscription.mapping.as_deref() else { return Ok(Box::new(subscriber)) };

    let mapped = Mapped::new(subscriber, mapping.clone()).map_err(|error| CommandError::failed(&error))?;
    Ok(Box::new(mapped))
}

/// Builds a subscriber that picks up rotated credentials. It does not connect, so it fails only for invalid options.
pub(super) fn subscriber(subscription: &SubscriptionSettings) -> Result<ReloadingSubscriber, CommandError> {
    ReloadingSubscriber::new(subscription.broker.clone()).map_err(|errors| {
        CommandError::Config(errors.into_iter().map(|error| subscription.broker.problem_at_key(error)).collect())
    })
}

/// Identifies a consumer's handler by where the routes deliver.
///
/// Several processes may run the same consumer, but different consumers must not share a schema. To tell them apart,
/// each stores this value beside its name and subscriptions. It is a hash, because a URL's path may contain a secret.
fn handler_identity(routes: &[RouteSettings]) -> String {
    let mut destinations: Vec<String> = routes.iter().map(RouteSettings::destination_identity).collect();
    destinations.sort_unstable();
    destinations.dedup();

    derived_id("handler", &destinations.join("\n")).to_string()
}

/// The migrations of the tables that a consumer has in addition to those of an outbox.
pub(super) fn migrations(schema: &SchemaName) -> ConsumerMigrations {
    ConsumerMigrations::new(Inbox::default(), schema.clone())
}

/// Migrates the consumer's own tables. If the role may not, describes the migrations that remain.
///
/// All consumers of a database share the inbox, so no migrator role owns it. The script of `migrate roles` upgrades it,
/// but that needs every outbox to be migrated first. A missing privilege therefore must not stop `migrate up`.
pub(super) async fn migrate_consumer_tables(database: &PgConfig) -> Result<Option<String>, CommandError> {
    let mut connection = database.connect().await.map_err(|error| CommandError::failed(&error))?;
    let Err(error) = migrations(&database.schema).apply(&mut connection).await else { return Ok(None) };

    if is_denied(&*error)
        && let Some(pending) = describe_pending_migrations(database).await?
    {
        return Ok(Some(pending));
    }
    Err(CommandError::failed(&*error))
}

/// Names the consumer's tables with pending migrations, and the remedy. Returns `None` if there are none.
pub(super) async fn describe_pending_migrations(database: &PgConfig) -> Result<Option<String>, CommandError> {
    let mut connection = database.connect().await.map_err(|error| CommandError::failed(&error))?;
    migrations(&database.schema).describe_pending(&mut connection).await.map_err(|error| CommandError::failed(&error))
}

/// Converts the error of a query on one of a consumer's tables. Adds the remedy if the table is missing or denied.
pub(super) fn table_error(outbox: &Outbox, table: &str, error: &StoreError) -> CommandError {
    if error.kind() != StoreErrorKind::Unprepared {
        return CommandError::failed(error);
    }

    let schema = outbox.schema();
    let remedy = if outbox.is_local_queue() {
        let operator = Role::Operator.hint(schema);
        format!("log in with {operator}, after `outbox-relay migrate up` and the SQL from `outbox-relay migrate roles`")
    } else {
        "add --outbox NAME to select a consumer".to_owned()
    };
    CommandError::Failed(format!("cannot use the table {table} of schema {}; {remedy}", schema.quoted()))
}

/// Inspects or creates what a subscriber of the consumer `outbox` needs at its broker, and closes the subscriber.
pub(super) async fn provision(
    settings: &Settings,
    outbox: &Outbox,
    mut subscriber: ReloadingSubscriber,
    mode: Provision,
) -> Result<Vec<BrokerObject>, ProvisionError> {
    // RabbitMQ does not show whether anything publishes to a queue, so pass two signs that it is in use: a route binds
    // it, or the consumer has received events. The second is a future, which the subscriber awaits only if necessary.
    let route_bindings = rabbitmq_bindings(settings);
    let signs_of_use = KnownUse { of_routes: &route_bindings, has_received: Box::pin(has_received(outbox)) };

    let provisioned = subscriber.provision(mode, signs_of_use).await;
    subscriber.close().await;
    provisioned
}

/// Returns the RabbitMQ bindings that the routes declare. It takes them from the configuration and not from the routes'
/// own provisioning, because a command may leave a route out or fail to provision it.
fn rabbitmq_bindings(settings: &Settings) -> Vec<BrokerObject> {
    let mut objects = Vec::new();
    for table in settings.destinations().map(|destination| &destination.broker) {
        // Skip the other brokers, which have no exchange.
        let Some(exchange) = table.read_text("exchange") else { continue };
        objects.extend(table.list("bindings").iter().map(|binding| rabbitmq_binding(&exchange, binding)));
    }
    objects
}

/// Converts an item of `bindings`, which is `QUEUE` or `QUEUE=KEY`. The subscriber finds the result by its name, so
/// that must be written as `outbox_rabbitmq` writes it.
fn rabbitmq_binding(exchange: &str, binding: &str) -> BrokerObject {
    let queue = binding.split('=').next().unwrap_or_default();
    BrokerObject::new("binding", format!("{exchange} -> {queue}"), ObjectState::Unknown)
}

/// Whether the consumer is known to have received an event. Provisioning must work without a database, so any failure
/// to find out counts as `false`.
async fn has_received(outbox: &Outbox) -> bool {
    let Some(consumer) = outbox.consumer() else { return false };
    let Ok(database) = outbox.pg() else { return false };
    let Ok(source) = build(consumer, &outbox.routes, database) else { return false };

    source.has_received().await == Ok(true)
}

/// Checks that the consumer's tables are usable and migrated, and that no other consumer keeps it from receiving.
pub(super) async fn check_database(
    consumer: &Consumer,
    routes: &[RouteSettings],
    database: &PgConfig,
) -> Result<Vec<Finding>, CommandError> {
    let source = build(consumer, routes, database)?;

    // Other consumers are found through those tables.
    let finding = match table_problem(database).await {
        Ok(None) => check_other_consumers(&source).await,
        Ok(Some(problem)) | Err(problem) => Some(Finding::new("database", Grade::Error, problem)),
    };
    Ok(finding.into_iter().collect())
}

/// Returns why this role cannot use the consumer's tables. Fails if the database cannot be asked.
async fn table_problem(database: &PgConfig) -> Result<Option<String>, String> {
    let mut connection = database.connect().await.map_err(|error| with_causes(&error))?;
    migrations(&database.schema).problem(&mut connection).await.map_err(|error| with_causes(&error))
}

/// Returns an error if another consumer owns the schema or has left events to wait for, or if that cannot be read.
async fn check_other_consumers(source: &Source) -> Option<Finding> {
    let conflict = match source.check_schema_access().await {
        Ok(SchemaAccess::Granted) => source.check_predecessors().await,
        Ok(SchemaAccess::Refused { conflict }) => Ok(Some(conflict)),
        Err(database_error) => Err(database_error),
    };

    match conflict {
        Ok(conflict) => conflict.map(|conflict| Finding::new("source", Grade::Error, conflict)),
        Err(database_error) => Some(Finding::new("database", Grade::Error, database_error)),
    }
}

/// Checks that the subscription is reachable, and warns if messages could be lost without notice.
pub(super) async fn check_subscription(
    subscription: &SubscriptionSettings,
    database: &PgConfig,
) -> Result<Vec<Finding>, CommandError> {
    let description = &subscription.description;
    let mut subscriber = subscriber(subscription)?;

    if let Err(error) = subscriber.check_subscription().await {
        subscriber.close().await;
        return Ok(vec![Finding::new("source", Grade::Error, format!("{description}: {error}"))]);
    }
    let progress = subscriber.progress().await;
    subscriber.close().await;

    let warnings = match progress {
        Ok(progress) => risks(&progress, database).await,
        Err(error) => vec![format!("the lag is unknown: {error}")],
    };

    let mut findings = vec![Finding::new("source", Grade::Ok, format!("{description} is reachable"))];
    for warning in warnings {
        findings.push(Finding::new("source", Grade::Warning, format!("{description}: {warning}")));
    }
    Ok(findings)
}

/// Describes how messages could be lost without notice.
async fn risks(progress: &Progress, database: &PgConfig) -> Vec<String> {
    // If the database cannot be read, `check_database` reports that, and the subscription gets no warning at all.
    let Ok(failover_risk) = failover_risk(progress, database).await else { return Vec::new() };

    let mut risks = Vec::new();
    // A limitation, such as a missing permission, keeps the subscriber from noticing that messages were deleted.
    risks.extend(progress.limitation.clone());
    risks.extend(failover_risk.map(str::to_owned));
    risks
}

/// Returns a warning if a database failover could lose events that were already acknowledged to the broker.
async fn failover_risk(progress: &Progress, database: &PgConfig) -> Result<Option<&'static str>, CommandError> {
    let mut connection = database.connect().await.map_err(|error| CommandError::failed(&error))?;

    // A subscription that can rewind gets the lost events again. Otherwise only synchronous replication prevents it.
    let can_lose = !progress.can_rewind
        && has_asynchronous_standby(&mut connection).await.map_err(|error| CommandError::failed(&error))?;
    Ok(can_lose.then_some(FAILOVER_CAN_LOSE))
}
