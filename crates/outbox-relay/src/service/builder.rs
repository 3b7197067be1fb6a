//! Collects the relays and consumers of a service, and lets those on one database share connections.
//!
//! Each becomes a member of the service. A queued destination adds one more member: the relay that delivers its queue.

use outbox_core::{ConfigError, Errors};
use outbox_pg::queues::Queue;
use outbox_pg::{PgConfig, SharedConnections};

use super::Service;
use super::health::{Member, ServiceHealth};
#[cfg(feature = "source")]
use crate::source::Source;
use crate::{PgRelay, PgRelayBuilder};

/// Builds a [`Service`].
#[derive(Debug, Default)]
pub struct ServiceBuilder {
    /// The relays of queues directly follow the relay that fills them.
    members: Vec<PlannedMember>,
    /// Whether the service creates missing broker objects when it starts.
    provisions: bool,
    /// The errors so far, which `build` returns.
    errors: Vec<ConfigError>,
}

impl ServiceBuilder {
    /// Adds a relay. Pass its builder, without calling `build`. Each of its
    /// [queued destinations](crate::Destination::queued) becomes one more outbox.
    #[must_use]
    pub fn relay(self, relay: PgRelayBuilder) -> Self {
        let schema = relay.database().schema.as_str().to_owned();
        self.named_relay(schema, relay)
    }

    /// Like [`relay`](Self::relay), with a name for its outbox. Use it if two databases have the same schema.
    #[must_use]
    pub fn named_relay(mut self, name: impl Into<String>, relay: PgRelayBuilder) -> Self {
        let name = name.into();

        let queue_relays = match relay.queue_relays() {
            Ok(queue_relays) => queue_relays,
            Err(error) => {
                self.errors.push(outbox_error(&name, error));
                Vec::new()
            }
        };

        self.members.push(PlannedMember { name, relay, queue: None });
        for (queue, queue_relay) in queue_relays {
            self.members.push(PlannedMember { name: queue.name().to_owned(), relay: queue_relay, queue: Some(queue) });
        }
        self
    }

    /// Adds a consumer. Pass an `outbox_consumer::ConsumerBuilder`, without calling `build`.
    #[must_use]
    pub fn consumer(mut self, consumer: impl UnbuiltConsumer) -> Self {
        match consumer.try_into() {
            Ok(relay) => self.relay(relay),
            Err(errors) => {
                self.errors.extend(errors);
                self
            }
        }
    }

    /// Creates the missing objects on the brokers (exchanges, queues, streams and topics) when the service starts, like
    /// `outbox-relay provision --apply`. The service then fails to start while a broker is down.
    ///
    /// Use it in development and tests. In production, a recreated, empty broker queue would hide a loss.
    #[must_use]
    pub const fn with_provisioning(mut self) -> Self {
        self.provisions = true;
        self
    }

    /// Builds the service without connecting.
    ///
    /// # Errors
    /// Names every invalid setting, after the name of its outbox.
    pub fn build(mut self) -> Result<Service, Errors<ConfigError>> {
        if self.members.is_empty() && self.errors.is_empty() {
            self.errors.push(ConfigError::new("service", "add at least one relay or consumer"));
        }
        self.errors.extend(conflicts(&self.members));

        let mut relays = Vec::new();
        let mut members = Vec::new();
        let mut connections = Vec::new();
        let mut publishers = Vec::new();

        for planned in self.members {
            publishers.extend(planned.relay.publishers());

            let name = planned.name.clone();
            match build_member(planned, &mut connections) {
                Ok((relay, member)) => {
                    relays.push(relay);
                    members.push(member);
                }
                Err(errors) => self.errors.extend(errors.into_iter().map(|error| outbox_error(&name, error))),
            }
        }

        if !self.errors.is_empty() {
            return Err(self.errors.into());
        }

        link_queues(&members);
        let to_provision = if self.provisions { Some(publishers) } else { None };
        Ok(Service { relays, connections, to_provision, health: ServiceHealth::new(members) })
    }
}

/// A member that has yet to be built.
#[derive(Debug)]
struct PlannedMember {
    /// The name of its outbox.
    name: String,
    relay: PgRelayBuilder,
    /// Set if its outbox is the queue of a destination.
    queue: Option<Queue>,
}

/// An `outbox_consumer::ConsumerBuilder`, which this crate cannot name. It is implemented automatically.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a `ConsumerBuilder`",
    label = "expected a `ConsumerBuilder`",
    note = "pass `Consumer::builder(…).handle(…)` without calling `build`; the service builds its consumers",
    note = "for the consumer's health, use `Service::health`"
)]
pub trait UnbuiltConsumer: TryInto<PgRelayBuilder, Error = Errors<ConfigError>> {}

#[diagnostic::do_not_recommend]
impl<T: TryInto<PgRelayBuilder, Error = Errors<ConfigError>>> UnbuiltConsumer for T {}

/// Returns an error for each member that cannot run beside an earlier one.
fn conflicts(members: &[PlannedMember]) -> Vec<ConfigError> {
    let mut errors = Vec::new();
    for (index, member) in members.iter().enumerate() {
        if let Some(problem) = members[..index].iter().find_map(|earlier| conflict_between(member, earlier)) {
            errors.push(ConfigError::new(member.name.clone(), problem));
        }
    }
    errors
}

fn conflict_between(member: &PlannedMember, other: &PlannedMember) -> Option<String> {
    #[cfg(feature = "source")]
    if let Some(source) = member.relay.source()
        && let Some(other_source) = other.relay.source()
        && let Some(conflict) = source.conflict_with(other_source)
    {
        return Some(conflict);
    }

    if member.name == other.name {
        let advice =
            "two outboxes have this name; give one relay all routes, or use `named_relay` for another database";
        return Some(advice.to_owned());
    }

    None
}

/// Builds one relay, and the member that represents it in the service's health.
fn build_member(
    PlannedMember { name, relay: builder, queue }: PlannedMember,
    connections: &mut Vec<SharedConnections>,
) -> Result<(PgRelay, Member), Errors<ConfigError>> {
    // Read these first, because building consumes the builder.
    let database = builder.database().clone();
    #[cfg(feature = "source")]
    let tables = builder.source().and_then(Source::tables);
    #[cfg(feature = "source")]
    let source_health = builder.source().map(Source::health);

    let shared = find_or_add_connections(&database, connections).map_err(|error| vec![error])?;
    let relay = builder.with_shared_connections(shared).build_main_relay()?;

    let member = Member {
        name,
        database,
        health: relay.health(),
        queue,
        #[cfg(feature = "source")]
        tables,
        #[cfg(feature = "source")]
        source_health,
    };
    Ok((relay, member))
}

/// Returns the connections of an earlier relay with the same settings, or else adds new ones to `all`.
fn find_or_add_connections(
    database: &PgConfig,
    all: &mut Vec<SharedConnections>,
) -> Result<SharedConnections, ConfigError> {
    if let Some(shared) = all.iter().find(|shared| shared.serves(database)) {
        return Ok(shared.clone());
    }

    let shared = SharedConnections::new(database)?;
    all.push(shared.clone());
    Ok(shared)
}

/// Gives each relay's routes access to the routes that deliver its queues, so that its metrics can show the state of
/// its queued destinations. In `members`, the queues directly follow their relay.
fn link_queues(members: &[Member]) {
    for (index, member) in members.iter().enumerate() {
        if member.queue.is_some() {
            continue;
        }

        let its_queues = members[index + 1..].iter().take_while(|next| next.queue.is_some());
        for queue in its_queues {
            for route in member.health.relay().routes() {
                route.counters.add_queue_routes(queue.health.relay().routes());
            }
        }
    }
}

/// Puts the outbox's name before the error's field.
fn outbox_error(outbox: &str, error: ConfigError) -> ConfigError {
    ConfigError::new(format!("{outbox}.{}", error.field), error.problem)
}
