//! Collects and validates a consumer's handlers and settings.

use std::fmt;
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{ConfigError, Decode, Envelope, Errors, Subscriber};
use outbox_pg::PgConfig;
use outbox_pg::inbox::Inbox;
use outbox_relay::source::SourceConfig;
use outbox_relay::{HandlerError, PgRelayBuilder, RouteConfig};
use sqlx::PgPool;

use super::Consumer;
use super::assembly::{HandlerSettings, Parts, RelaySettings, assemble};
use super::route::default_route;
use crate::chain::{Next, WrapperScope};
use crate::context::Context;
use crate::handler::HandlerFn;
use crate::health::ConsumerHealth;
use crate::ignored::IgnoredTypes;
use crate::message::{MappingResult, Message};
use crate::options::{CONCURRENCY_RANGE, DEFAULT_TIMEOUT, HandlerOptions, timeout_problem};
use crate::registry::Registry;

/// How long a handler counts as running after the last replica with it has stopped.
const DEFAULT_HANDLER_WAIT: Duration = Duration::from_secs(300);
const HANDLER_WAIT_RANGE_SECONDS: RangeInclusive<u64> = 1..=30 * 86_400;

const GROUP_SIZE_RANGE: RangeInclusive<u32> = 1..=1_000;

/// Builds a [`Consumer`]. `S` is the type of the handlers' state.
pub struct ConsumerBuilder<S = ()> {
    source: SourceConfig,
    database: PgConfig,
    handlers: HandlerSettings<S>,
    relay: RelaySettings,
}

// The methods that take a handler or wrapper bound it twice. `AsyncFnOnce` states its signature, and `HandlerFn` also
// requires its future to be `Send`, which the first bound cannot express.
//
// If a user's function does not meet a bound, the compiler prints that line of this file. The comments at the ends of
// those lines are hints for that user.
impl<S: Send + Sync + 'static> ConsumerBuilder<S> {
    pub(crate) fn new(name: String, database: PgConfig, subscriber: Box<dyn Subscriber>, state: S) -> Self {
        let handlers = HandlerSettings {
            registry: Registry::new(),
            state,
            ignored: IgnoredTypes::default(),
            wait: DEFAULT_HANDLER_WAIT,
            pool: None,
            concurrency: None,
            group_size: None,
            timeout: DEFAULT_TIMEOUT,
        };
        let relay = RelaySettings { route: default_route(&name), replica_name: None, history: None };

        Self { source: SourceConfig::new(name, subscriber), database, handlers, relay }
    }

    /// Also receives from another subscription, up to 16 in all. One that is down delays no other.
    ///
    /// An aggregate's events stay in order if they come through one subscription. An event that comes through several
    /// is handled once.
    #[must_use]
    pub fn subscribe(mut self, subscriber: impl Subscriber + 'static) -> Self {
        self.source.subscribers.push(Box::new(subscriber));
        self
    }

    /// Registers an async function or closure for the aggregate and event types of `E`. Its error can be
    /// `anyhow::Error` or any type that implements `Error`; see [`Context`] for the effects.
    ///
    /// Several handlers for one type run in the order of their registration, in one transaction. An event without a
    /// handler holds back its aggregate, unless its type is [ignored](Self::ignore).
    ///
    /// A closure is cloned for each event, so put large captures in an `Arc`. It must name its result type:
    ///
    /// ```
    /// # use outbox_consumer::{ConsumerBuilder, Context};
    /// # #[derive(serde::Deserialize, outbox_core::Event)]
    /// # #[event(aggregate_type = "order", event_type = "order.placed")]
    /// # struct OrderPlaced { #[event(aggregate_id)] order: i64 }
    /// # fn example(billing: ConsumerBuilder, currency: String) -> ConsumerBuilder {
    /// billing.handle(async move |event: OrderPlaced, cx: &mut Context| -> anyhow::Result<()> {
    ///     let insert = sqlx::query("INSERT INTO invoices (order_id, currency) VALUES ($1, $2)");
    ///     insert.bind(event.order).bind(&currency).execute(cx.db()).await?;
    ///     Ok(())
    /// })
    /// # }
    /// ```
    ///
    /// Write `async move` before the arguments. An `async move` block after them cannot borrow the context, and the
    /// compiler says "lifetime may not live long enough":
    ///
    /// ```compile_fail
    /// # use outbox_consumer::{ConsumerBuilder, Context};
    /// # #[derive(serde::Deserialize, outbox_core::Event)]
    /// # #[event(aggregate_type = "order", event_type = "order.placed")]
    /// # struct OrderPlaced { #[event(aggregate_id)] order: i64 }
    /// # fn example(billing: ConsumerBuilder) -> ConsumerBuilder {
    /// billing.handle(|event: OrderPlaced, cx: &mut Context| async move {
    ///     sqlx::query("INSERT INTO invoices (order_id) VALUES ($1)").bind(event.order).execute(cx.db()).await?;
    ///     anyhow::Ok(())
    /// })
    /// # }
    /// ```
    #[must_use]
    pub fn handle<E, Error, F>(self, handler: F) -> Self
    where
        E: Decode,
        Error: Into<HandlerError> + 'static, // a closure is `async move |…| -> anyhow::Result<()> { … }`
        F: AsyncFnOnce(E, &mut Context<S>) -> Result<(), Error>, // the event first, then the context, even if unused
        F: for<'a> HandlerFn<'a, E, S, Error> + Clone + Send + Sync + 'static,
    {
        self.handle_with::<E, Error, F>(HandlerOptions::default(), handler)
    }

    /// Like [`handle`](Self::handle), with the handler's own options.
    #[must_use]
    pub fn handle_with<E, Error, F>(mut self, options: HandlerOptions, handler: F) -> Self
    where
        E: Decode,
        Error: Into<HandlerError> + 'static, // a closure is `async move |…| -> anyhow::Result<()> { … }`
        F: AsyncFnOnce(E, &mut Context<S>) -> Result<(), Error>, // the event first, then the context, even if unused
        F: for<'a> HandlerFn<'a, E, S, Error> + Clone + Send + Sync + 'static,
    {
        self.handlers.registry.add(options, move |event, cx| HandlerFn::start(handler.clone(), event, cx));
        self
    }

    /// Registers a batch handler, which receives the waiting events of `E` together, as a slice. No other handler may
    /// be registered for the same event types.
    ///
    /// - **Size.** A slice has up to 250 events and about 1 MiB. A [group size](Self::with_group_size), if set,
    ///   replaces the 250. A slice is never empty, and never waits for more events. With [`wrap`](Self::wrap), every
    ///   slice has one event, so use [`wrap_by_key`](Self::wrap_by_key).
    /// - **Order.** An aggregate's events are in order, also among those of other handlers.
    /// - **Transaction.** Each call has its own, unless [groups](Self::with_group_size) are on. The timeout applies to
    ///   the whole call.
    /// - **Failure.** A call that fails is repeated with smaller slices. The failure counts towards an event's limit on
    ///   attempts only once that event fails alone.
    ///
    /// One upsert cannot update a row twice, so combine an aggregate's events with `GROUP BY`. Update shared rows in a
    /// fixed order, with `ORDER BY`, or concurrent slices deadlock.
    ///
    /// ```
    /// # use outbox_consumer::{ConsumerBuilder, Context};
    /// # #[derive(serde::Deserialize, outbox_core::Event)]
    /// # #[event(aggregate_type = "order", event_type = "order.placed")]
    /// # struct OrderPlaced { #[event(aggregate_id)] order: i64 }
    /// async fn bill(events: &[OrderPlaced], cx: &mut Context) -> anyhow::Result<()> {
    ///     let orders: Vec<i64> = events.iter().map(|event| event.order).collect();
    ///     sqlx::query("INSERT INTO invoices (order_id) SELECT unnest($1)").bind(orders).execute(cx.db()).await?;
    ///     Ok(())
    /// }
    /// # fn example(billing: ConsumerBuilder) -> ConsumerBuilder {
    ///
    /// billing.handle_batch(bill)
    /// # }
    /// ```
    #[must_use]
    pub fn handle_batch<E, Error, F>(self, handler: F) -> Self
    where
        E: Decode + Send + Sync + 'static,
        Error: Into<HandlerError> + 'static, // a closure is `async move |…| -> anyhow::Result<()> { … }`
        F: AsyncFnOnce(&[E], &mut Context<S>) -> Result<(), Error>, // the slice first, then the context, even if unused
        F: for<'a> HandlerFn<'a, &'a [E], S, Error> + Clone + Send + Sync + 'static,
    {
        self.handle_batch_with::<E, Error, F>(HandlerOptions::default(), handler)
    }

    /// Like [`handle_batch`](Self::handle_batch), with the handler's own options. Their `concurrency` limits the
    /// calls that run at once, however many events each has.
    #[must_use]
    pub fn handle_batch_with<E, Error, F>(mut self, options: HandlerOptions, handler: F) -> Self
    where
        E: Decode + Send + Sync + 'static,
        Error: Into<HandlerError> + 'static, // a closure is `async move |…| -> anyhow::Result<()> { … }`
        F: AsyncFnOnce(&[E], &mut Context<S>) -> Result<(), Error>, // the slice first, then the context, even if unused
        F: for<'a> HandlerFn<'a, &'a [E], S, Error> + Clone + Send + Sync + 'static,
    {
        self.handlers.registry.add_batch(options, move |events: Vec<E>, cx| {
            let handler = handler.clone();
            Box::pin(async move { HandlerFn::start(handler, events.as_slice(), cx).await })
        });
        self
    }

    /// Handles up to `events` events in one transaction, from 1 to 1,000. By default each call has its own. Such a
    /// group never waits for more events, and ends at about 1 MiB or 100 ms. Events cannot be grouped if
    /// [`wrap`](Self::wrap) is used, so use [`wrap_by_key`](Self::wrap_by_key) instead.
    ///
    /// The handlers in a group share their locks, `now()` and `SET LOCAL` settings, and cannot choose an isolation
    /// level. [`HandlerOptions::with_grouping`] keeps a handler out of groups. If one call fails, the group's other
    /// calls run again, which does not count as an attempt for their events.
    ///
    /// Deferred constraints are checked once for the whole group.
    #[must_use]
    pub const fn with_group_size(mut self, events: u32) -> Self {
        self.handlers.group_size = Some(events);
        self
    }

    /// Runs an async function around the handlers of every event, in their transaction and within their timeout. The
    /// first wrapper is the outermost. Handlers may be registered before or after it.
    ///
    /// If the handlers fail, the transaction rolls back, even if the wrapper returns `Ok`. The wrapper's own error replaces
    /// theirs. A wrapper that returns `Ok` without running them skips the event.
    ///
    /// Each event then has its own transaction, so that the wrapper's settings reach no other.
    /// [`wrap_by_key`](Self::wrap_by_key) allows slices and groups.
    ///
    /// Avoid `SET LOCAL ROLE`. The consumer deletes the event in the same transaction, which needs its own privileges.
    ///
    /// ```
    /// # use outbox_consumer::{ConsumerBuilder, Context, Next};
    /// async fn report(next: Next, cx: &mut Context) -> anyhow::Result<()> {
    ///     let result = next.run(cx).await;
    ///     if let Err(error) = &result {
    ///         eprintln!("attempt {} of {} failed: {error}", cx.attempt(), cx.event().event_id);
    ///     }
    ///     Ok(result?)
    /// }
    /// # fn example(billing: ConsumerBuilder) -> ConsumerBuilder {
    ///
    /// billing.wrap(report)
    /// # }
    /// ```
    #[must_use]
    pub fn wrap<Error, F>(mut self, wrapper: F) -> Self
    where
        Error: Into<HandlerError> + 'static, // a closure is `async move |…| -> anyhow::Result<()> { … }`
        F: AsyncFnOnce(Next<S>, &mut Context<S>) -> Result<(), Error>, // `Next` first, then the context
        F: for<'a> HandlerFn<'a, Next<S>, S, Error> + Clone + Send + Sync + 'static,
    {
        self.handlers
            .registry
            .wrap(WrapperScope::OneEvent, move |next, cx| HandlerFn::start(wrapper.clone(), next, cx));
        self
    }

    /// Like [`wrap`](Self::wrap), but events with the same `key` may share a transaction. The key must contain
    /// everything that the wrapper reads from [`Context::event`]. If it reads nothing, pass `|_| ()`. `key` runs
    /// several times per event, so keep it cheap.
    ///
    /// One call covers a [batch handler's](Self::handle_batch) whole slice.
    ///
    /// ```
    /// # use outbox_consumer::{ConsumerBuilder, Context, Next};
    /// # async fn as_tenant(next: Next, cx: &mut Context) -> anyhow::Result<()> { Ok(next.run(cx).await?) }
    /// # fn example(billing: ConsumerBuilder) -> ConsumerBuilder {
    /// billing.wrap_by_key(|event| event.header("tenant").map(str::to_owned), as_tenant)
    /// # }
    /// ```
    #[must_use]
    pub fn wrap_by_key<K, Error, F>(mut self, key: impl Fn(&Envelope) -> K + Send + Sync + 'static, wrapper: F) -> Self
    where
        K: Eq + Hash,
        Error: Into<HandlerError> + 'static, // a closure is `async move |…| -> anyhow::Result<()> { … }`
        F: AsyncFnOnce(Next<S>, &mut Context<S>) -> Result<(), Error>, // `Next` first, then the context
        F: for<'a> HandlerFn<'a, Next<S>, S, Error> + Clone + Send + Sync + 'static,
    {
        let have_equal_keys = Box::new(move |one: &Envelope, other: &Envelope| key(one) == key(other));
        self.handlers.registry.wrap(WrapperScope::EqualKeys(have_equal_keys), move |next, cx| {
            HandlerFn::start(wrapper.clone(), next, cx)
        });
        self
    }

    /// Deletes the events of these types, also those that already wait, unless they have a handler. `*` matches any
    /// text, so `ignore("*", "*")` ignores every type without a handler. Without this call, such an event waits for a
    /// handler, and holds back its aggregate.
    ///
    /// The handler of another version wins too, so a rolling deploy can add one, and a rollback keeps its events. To
    /// remove a handler, name its type without `*`. Its events are then deleted once no replica has had it for the
    /// [handler wait](Self::with_handler_wait).
    ///
    /// ```
    /// # fn example(billing: outbox_consumer::ConsumerBuilder) -> outbox_consumer::ConsumerBuilder {
    /// billing.ignore("order", "order.viewed").ignore("user", "*")
    /// # }
    /// ```
    #[must_use]
    pub fn ignore(mut self, aggregate_type: &'static str, event_type: &'static str) -> Self {
        self.handlers.ignored.add(aggregate_type, event_type);
        self
    }

    /// Sets how long a handler counts as running after the last replica with it has stopped. Until then,
    /// [`ignore`](Self::ignore) deletes none of its events, and they are retried instead of being blocked at once.
    ///
    /// From 1 s to 30 days; default 5 minutes.
    ///
    /// Below 2 minutes, give every version the same value, because the wait then sets how often a replica reports that
    /// it is running: four times per wait, instead of every 30 s. A replica with a wait of 60 s reports every 15 s, so
    /// a version with a wait of 10 s would take it for stopped.
    #[must_use]
    pub const fn with_handler_wait(mut self, wait: Duration) -> Self {
        self.handlers.wait = wait;
        self
    }

    /// Turns messages that are not in the subscriber's format into events, on receipt and after a redrive. An event
    /// without an ID gets one from the message's position in the broker; see also [`derived_id`](crate::derived_id).
    #[must_use]
    pub fn with_mapping(mut self, mapping: impl Fn(&Message) -> MappingResult + Send + Sync + 'static) -> Self {
        self.source.mapping = Some(Arc::new(move |message| mapping(&Message::new(message))));
        self
    }

    /// Sets how many handlers run at once, from 1 to 1,000, each on a connection of its own. Default 8, or two more
    /// than the highest [`HandlerOptions::concurrency`] if that is more.
    #[must_use]
    pub const fn with_concurrency(mut self, handlers: u32) -> Self {
        self.handlers.concurrency = Some(handlers);
        self
    }

    /// Sets the timeout for all handlers of one event, from 10 ms to 1 hour. Default 30 s. The timeouts for
    /// statements and for shutdown follow it: `statement_timeout` is twice as long, unless the role's is stricter.
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.handlers.timeout = timeout;
        self
    }

    /// Stops receiving while the local queue holds this many events, so that a backlog stays in the broker. Each
    /// replica checks for itself. Default 50,000.
    ///
    /// A blocked event counts, but the events that wait behind it do not.
    #[must_use]
    pub const fn with_max_backlog(mut self, events: u64) -> Self {
        self.source.max_backlog = events;
        self
    }

    /// Adjusts attempts, backoff, `on_dead` and the lease, as for a relay's route. Its filter and `publish_timeout` are
    /// ignored.
    #[must_use]
    pub fn with_route(mut self, adjust: impl FnOnce(RouteConfig) -> RouteConfig) -> Self {
        self.relay.route = adjust(self.relay.route);
        self
    }

    /// Runs the handlers on your own pool, which must lead to the same server and database. By default the consumer
    /// opens one, which follows a failover between the hosts of the connection string and uses its password source.
    #[must_use]
    pub fn with_pool(mut self, pool: PgPool) -> Self {
        self.handlers.pool = Some(pool);
        self
    }

    /// Sets this process's label in `status`, problems and the console, such as its host name. Default: the consumer's
    /// name.
    #[must_use]
    pub fn with_replica_name(mut self, name: impl Into<String>) -> Self {
        self.relay.replica_name = Some(name.into());
        self
    }

    /// Keeps handled events for 1 hour to 36,500 days, so that `outbox-relay replay --outbox NAME` can have this
    /// consumer alone handle them again. By default they are deleted. The handlers' role needs `INSERT` on the table
    /// `history`.
    #[must_use]
    pub const fn with_history(mut self, keep: Duration) -> Self {
        self.relay.history = Some(keep);
        self
    }

    /// Sets the inbox that records received event IDs. Default: the schema `inbox`.
    #[must_use]
    pub fn with_inbox(mut self, inbox: Inbox) -> Self {
        self.source.inbox = inbox;
        self
    }

    /// Sets how long event IDs are kept to detect duplicates: at least 14 days, or `None` to never purge. Default
    /// 30 days.
    #[must_use]
    pub const fn with_inbox_retention(mut self, retention: Option<Duration>) -> Self {
        self.source.retention = retention;
        self
    }

    /// Does not create or upgrade the local queue and the inbox at startup, for a role that may not.
    /// [`Service::migrate`](outbox_relay::Service::migrate) skips them too.
    #[must_use]
    pub const fn without_migrations(mut self) -> Self {
        self.source.migrates = false;
        self
    }

    /// Builds the consumer without connecting. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Names every invalid setting.
    pub fn build(self) -> Result<Consumer, Errors<ConfigError>> {
        let Parts { relay, source_health, type_record } = self.validate_and_assemble()?;
        let relay = relay.build()?;

        let health = ConsumerHealth {
            relay: relay.health(),
            intake: source_health,
            counters: Arc::clone(&type_record.counters),
            skipped: type_record.skipped.clone(),
        };
        Ok(Consumer { relay, health })
    }

    fn validate_and_assemble(self) -> Result<Parts, Vec<ConfigError>> {
        let problems = self.problems();
        if !problems.is_empty() {
            return Err(problems);
        }

        assemble(self.database, self.source, self.handlers, self.relay).map_err(|error| vec![error])
    }

    fn problems(&self) -> Vec<ConfigError> {
        let handled = self.handlers.registry.handled_types();
        let mut problems = self.source.problems();

        if handled.is_empty() {
            // An error names the builder method that fixes it.
            problems.push(ConfigError::new("handle", "register at least one handler"));
        }
        if self.handlers.concurrency.is_some_and(|total| !CONCURRENCY_RANGE.contains(&total)) {
            problems.push(ConfigError::new("concurrency", "must be 1 to 1,000"));
        }
        if self.handlers.group_size.is_some_and(|size| !GROUP_SIZE_RANGE.contains(&size)) {
            problems.push(ConfigError::new("group_size", "must be 1 to 1,000"));
        }
        problems.extend(timeout_problem(self.handlers.timeout));
        problems.extend_from_slice(self.handlers.ignored.problems());
        if !HANDLER_WAIT_RANGE_SECONDS.contains(&self.handlers.wait.as_secs()) {
            problems.push(ConfigError::new("handler_wait", "must be 1s to 30 days"));
        }

        // A handler's limit must not exceed the total. With no total set, it may be any value in the range.
        let max_handler_concurrency = self.handlers.concurrency.unwrap_or(*CONCURRENCY_RANGE.end());
        problems.extend(self.handlers.registry.problems(max_handler_concurrency));
        problems
    }
}

/// Lets [`ServiceBuilder::consumer`](outbox_relay::service::ServiceBuilder::consumer) run the consumer.
impl<S: Send + Sync + 'static> TryFrom<ConsumerBuilder<S>> for PgRelayBuilder {
    type Error = Errors<ConfigError>;

    fn try_from(consumer: ConsumerBuilder<S>) -> Result<Self, Self::Error> {
        let name = consumer.source.name.clone();

        match consumer.validate_and_assemble() {
            Ok(parts) => Ok(parts.relay),
            Err(errors) => {
                let prefixed: Vec<ConfigError> = errors
                    .into_iter()
                    .map(|error| ConfigError::new(format!("consumer_{name}.{}", error.field), error.problem))
                    .collect();
                Err(prefixed.into())
            }
        }
    }
}

impl<S> fmt::Debug for ConsumerBuilder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder").field("name", &self.source.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use outbox_testkit::memory::MemoryQueue;

    use super::super::assembly::default_concurrency;
    use super::super::route::{fit_limits, fit_window};
    use super::*;
    use crate::HandlerResult;

    #[derive(serde::Deserialize, outbox_core::Event)]
    #[event(aggregate_type = "order", event_type = "paid")]
    struct Paid(#[event(aggregate_id)] u8);

    fn builder(handlers: &[HandlerOptions]) -> ConsumerBuilder {
        let mut builder = Consumer::builder("test", PgConfig::default(), MemoryQueue::new().subscriber());
        for options in handlers {
            builder = builder.handle_with(*options, async |_: Paid, _: &mut Context| HandlerResult::Ok(()));
        }
        builder
    }

    #[test]
    fn limits_follow_the_handlers_unless_they_are_set() {
        let minute = Duration::from_secs(60);
        let consumer = builder(&[HandlerOptions::default().with_timeout(minute).with_concurrency(20)]);
        let settings = consumer.handlers.chain_settings();
        let chains = consumer.handlers.registry.into_chains("test", settings);
        assert_eq!(default_concurrency(&chains), 22);
        let route = fit_limits(consumer.relay.route, &chains);
        assert!(route.shutdown_grace > minute && route.publish_timeout > 2 * minute);
        assert_eq!(fit_limits(route.with_shutdown_grace(minute / 6), &chains).shutdown_grace, minute / 6);
    }

    #[test]
    fn window_holds_every_concurrent_slice_unless_it_is_set() {
        let windows = [8, 5_000, 1_000_000].map(|events| fit_window(RouteConfig::new("test"), events));
        assert_eq!(windows.each_ref().map(|route| route.window), [2_000, 5_000, 100_000]);
        assert!(windows.iter().all(|route| route.validate().is_ok()));
        assert_eq!(fit_window(RouteConfig::new("test").with_window(100), 5_000).window, 100);
    }

    #[test]
    fn invalid_or_conflicting_options_name_their_handler() {
        let none = HandlerOptions::default();
        assert!(builder(&[none.with_concurrency(2), none, none.with_max_attempts(3)]).problems().is_empty());
        let invalid = none.with_concurrency(5).with_timeout(Duration::ZERO).with_max_attempts(0);
        let problems = builder(&[invalid, none.with_concurrency(2)]).with_concurrency(4).problems();
        let fields: Vec<_> = problems.iter().filter_map(|error| error.field.strip_prefix("handler[paid].")).collect();
        assert_eq!(fields, ["options", "concurrency", "timeout", "max_attempts"]);
    }
}
