//! The parts of `run`, `migrate`, `provision`, `check` and `status` that concern consumers.
//!
//! A *consumer* receives events from broker subscriptions and stores them in an outbox schema of its own. Its routes
//! then deliver them, usually to an HTTP *handler*. Its *inbox* is the table of the event IDs that it has received,
//! which drops duplicates.
//!
//! The configuration calls each subscription a source (`SourceSettings`), while the library's `Source` receives from
//! all subscriptions of one consumer.

mod reloading;

use outbox_core::{BrokerObject, KnownUse, Mapped, ObjectState, Progress, Provision, ProvisionError, Subscriber};
use outbox_pg::inbox::{ConsumerMigrations, Inbox, Positions, Replicas, has_asynchronous_standby};
use outbox_pg::{PgConfig, SchemaName};

use self::reloading::ReloadingSubscriber;
use crate::admin::check::{Finding, Grade};
use crate::admin::failure::{CommandError, with_causes};
use crate::cli::settings::{Consumer, Outbox, RouteSettings, Settings, SourceSettings};
use crate::source::{FAILOVER_CAN_LOSE, POSITIONS_UNUSABLE, SchemaAccess, Source, SourceConfig, derived_id};

/// Builds the library's `Source`, the component that receives from all of a consumer's subscriptions into `database`.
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

    // The handler may record event IDs in the same inbox table, under the consumer's name. Use a prefixed name, or the
    // handler would find every event already recorded and drop it as a duplicate.
    config.inbox_name = format!("source:{}", database.schema.as_str());

    config.handler = Some(handler_identity(routes));
    config.max_backlog = consumer.max_backlog;
    config.retention = consumer.inbox_retention;
    // The binary migrates only in `migrate up`, not at startup.
    config.migrates = false;

    Source::new(database, config).map_err(|error| CommandError::failed(&error))
}

/// Returns the subscription's subscriber, wrapped in its mapping if it has one.
fn mapped_subscriber(subscription: &SourceSettings) -> Result<Box<dyn Subscriber>, CommandError> {
    let subscriber = subscriber(subscription)?;
    let Some(mapping) = subscription.mapping.as_deref() else { return Ok(Box::new(subscriber)) };

    let mapped = Mapped::new(subscriber, mapping.clone()).map_err(|error| CommandError::failed(&error))?;
    Ok(Box::new(mapped))
}

/// Builds a subscriber that picks up rotated credentials. It does not connect, so it fails only for invalid options.
pub(super) fn subscriber(subscription: &SourceSettings) -> Result<ReloadingSubscriber, CommandError> {
    ReloadingSubscriber::new(subscription.address.clone()).map_err(|errors| {
        CommandError::Config(errors.into_iter().map(|error| subscription.address.problem_at_key(error)).collect())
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

pub(super) async fn migrate_consumer_tables(database: &PgConfig) -> Result<(), CommandError> {
    let mut connection = database.connect().await.map_err(|error| CommandError::failed(&error))?;
    migrations(&database.schema).apply(&mut connection).await.map_err(|error| CommandError::failed(&*error))
}

/// Returns a phrase for messages that names the consumer's tables with pending migrations, or `None` if there are none.
pub(super) async fn describe_pending_migrations(database: &PgConfig) -> Result<Option<String>, CommandError> {
    let mut connection = database.connect().await.map_err(|error| CommandError::failed(&error))?;
    let tables =
        migrations(&database.schema).pending(&mut connection).await.map_err(|error| CommandError::failed(&error))?;

    if tables.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!("migrations are pending for {}", tables.join(", "))))
}

/// Inspects or creates what a subscriber of the consumer `outbox` needs at its broker, and closes the subscriber.
pub(super) async fn provision(
    settings: &Settings,
    outbox: &Outbox,
    mut subscriber: ReloadingSubscriber,
    mode: Provision,
) -> Result<Vec<BrokerObject>, ProvisionError> {
    // RabbitMQ does not show whether anything publishes to a queue. Tell the subscriber what suggests it: that a route
    // binds the queue, or that the consumer has received events. The database is asked for the latter only if the
    // subscriber awaits that future.
    let bindings = rabbitmq_bindings(settings);
    let known = KnownUse { of_routes: &bindings, has_received: Box::pin(has_received(outbox)) };

    let provisioned = subscriber.provision_with(mode, known).await;
    subscriber.close().await;
    provisioned
}

/// Returns the RabbitMQ bindings that the routes declare. It takes them from the configuration and not from the routes'
/// own provisioning, because a command may leave a route out or fail to provision it.
fn rabbitmq_bindings(settings: &Settings) -> Vec<BrokerObject> {
    let mut objects = Vec::new();
    for table in settings.destinations().map(|destination| &destination.broker) {
        // Among the built-in brokers, only RabbitMQ has this key.
        let Some(exchange) = table.read_text("exchange") else { continue };
        for binding in table.list("bindings") {
            // A binding is `QUEUE` or `QUEUE=KEY`.
            let queue = binding.split('=').next().unwrap_or_default();
            // The subscriber finds the binding by this name, so it must be written as `outbox_rabbitmq` writes it.
            let name = format!("{exchange} -> {queue}");
            objects.push(BrokerObject::new("binding", name, ObjectState::Unknown));
        }
    }
    objects
}

/// Whether the consumer is known to have received an event. Provisioning must work without a database, so any failure
/// to find out counts as `false`.
async fn has_received(outbox: &Outbox) -> bool {
    let Some(consumer) = outbox.consumer() else { return false };
    let Ok(database) = outbox.pg() else { return false };
    let Ok(source) = build(consumer, &outbox.routes, database) else { return false };

    source.has_received().await == Ok(true)
}

/// Checks that the consumer's tables are usable and migrated, and that its schema does not belong to another consumer.
pub(super) async fn check_database(
    consumer: &Consumer,
    routes: &[RouteSettings],
    database: &PgConfig,
) -> Result<Vec<Finding>, CommandError> {
    let mut findings = Vec::new();
    findings.extend(check_tables(database).await);

    let source = build(consumer, routes, database)?;
    findings.extend(check_schema_owner(&source).await);
    Ok(findings)
}

/// Returns an error if the consumer's tables are unusable, or else a warning if they need migrations.
async fn check_tables(database: &PgConfig) -> Option<Finding> {
    let inbox_access = check_inbox(database).await;
    let pending_migrations = describe_pending_migrations(database).await;

    match (inbox_access, pending_migrations) {
        (Err(problem), _) => Some(Finding::new("database", Grade::Error, problem)),
        (Ok(()), Ok(Some(pending))) => {
            Some(Finding::new("database", Grade::Warning, format!("{pending}; run `outbox-relay migrate up`")))
        }
        // The tables are usable, and no migration is known to be pending.
        (Ok(()), Ok(None) | Err(_)) => None,
    }
}

/// Returns an error if the schema belongs to another consumer, or if its owner cannot be read.
async fn check_schema_owner(source: &Source) -> Option<Finding> {
    match source.check_schema_access().await {
        Ok(SchemaAccess::Granted) => None,
        Ok(SchemaAccess::Refused { conflict }) => Some(Finding::new("source", Grade::Error, conflict)),
        Err(database_error) => Some(Finding::new("database", Grade::Error, database_error)),
    }
}

async fn check_inbox(database: &PgConfig) -> Result<(), String> {
    let mut connection = database.connect().await.map_err(|error| with_causes(&error))?;

    // This checks the inbox, and the tables beside it through which the replicas of a consumer coordinate.
    let unusable =
        Replicas::new(&Inbox::default()).unusable_tables(&mut connection).await.map_err(|error| with_causes(&error))?;
    if unusable.is_empty() {
        return Ok(());
    }

    Err(format!(
        "a consumer needs these tables of schema inbox, which are missing or not writable for this role: {}; run \
         `outbox-relay migrate up`, and apply the SQL from `outbox-relay migrate roles`",
        unusable.join(", ")
    ))
}

/// Checks that the subscription is reachable, and warns if messages could be lost without notice.
pub(super) async fn check_subscription(
    subscription: &SourceSettings,
    database: &PgConfig,
) -> Result<Vec<Finding>, CommandError> {
    let description = &subscription.subscription;
    let mut subscriber = subscriber(subscription)?;

    if let Err(error) = subscriber.check_subscription().await {
        subscriber.close().await;
        return Ok(vec![Finding::new("source", Grade::Error, format!("{description}: {error}"))]);
    }
    let progress = subscriber.progress().await;
    subscriber.close().await;

    let warnings = match progress {
        // If the database cannot be read, add no warning. The checks of the database report that.
        Ok(progress) => risks(&progress, database).await.unwrap_or_default(),
        Err(error) => vec![format!("the lag is unknown: {error}")],
    };

    let mut findings = vec![Finding::new("source", Grade::Ok, format!("{description} is reachable"))];
    for warning in warnings {
        findings.push(Finding::new("source", Grade::Warning, format!("{description}: {warning}")));
    }
    Ok(findings)
}

/// Describes how messages could be lost without notice. Returns `None` if the database cannot be read.
async fn risks(progress: &Progress, database: &PgConfig) -> Option<Vec<String>> {
    let mut connection = database.connect().await.ok()?;
    let mut risks = Vec::new();

    // A limitation, such as a missing permission, keeps the subscriber from noticing that messages were deleted.
    if let Some(limitation) = &progress.limitation {
        risks.push(limitation.clone());
    }

    // A database failover can lose events that were already acknowledged to the broker. A subscription that can rewind
    // gets them again, provided that the consumer can store its position. Any other needs synchronous replication.
    if progress.can_rewind {
        let positions = Positions::new(database.schema.clone());
        if positions.is_unusable(&mut connection).await.ok()? {
            risks.push(POSITIONS_UNUSABLE.to_owned());
        }
    } else if has_asynchronous_standby(&mut connection).await.ok()? {
        risks.push(FAILOVER_CAN_LOSE.to_owned());
    }
    Some(risks)
}
