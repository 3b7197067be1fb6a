//! Decides on which outboxes a command acts.
//!
//! `dispatch` builds a [`Selection`] from `--outbox` and the command, and passes it to the command. A selection is
//! either a single outbox or all outboxes. A command that can act on only one takes the first, which is the *main*
//! outbox if there is one: the outbox that the service writes to.
//!
//! The configuration lists the main outbox, the outbox of each consumer, and the *queue* of each destination with
//! `queue = true`. Only the database knows the others:
//!
//! - the *tenants*, which are the many outboxes of the `[outboxes]` section;
//! - the *recorded* queues and consumers, which relays have used but the configuration lacks. They may have been
//!   removed from it, or belong to another program.

use outbox_core::EventId;
use outbox_pg::queues::RecordedQueue;

use crate::admin::escape::{excerpt, one_line};
use crate::admin::failure::CommandError;
use crate::admin::failure::problem::nearest;
use crate::admin::{AdminError, AdminService};
use crate::cli::settings::{Outbox, OutboxKind, Settings, for_admin};
use crate::outboxes::{Discovery, Listing};

pub(super) const NO_OTHER_OUTBOXES: &str = "the configuration has no `[outboxes]` section and no queued destination";

/// All outboxes of the configuration, or a single one.
#[derive(Debug)]
pub(super) struct Selection<'a> {
    pub(super) settings: &'a Settings,
    extent: Extent,
}

#[derive(Debug)]
enum Extent {
    All,
    /// The outbox that `--outbox`, a route or a dead letter has selected.
    Single(Box<Outbox>),
}

impl<'a> Selection<'a> {
    pub(super) const fn all(settings: &'a Settings) -> Self {
        Self { settings, extent: Extent::All }
    }

    fn single(settings: &'a Settings, outbox: &Outbox) -> Self {
        Self { settings, extent: Extent::Single(Box::new(outbox.clone())) }
    }

    /// Selects the outbox that `--outbox` names, or else the outbox of the consumer with that name. Connects to the
    /// database only if no configured outbox has the name.
    pub(super) async fn by_name(settings: &'a Settings, name: &str) -> Result<Self, CommandError> {
        if let Some(outbox) = find_configured(settings, |outbox| outbox.name == name) {
            return Ok(Self::single(settings, outbox));
        }

        // An outbox's own name takes precedence over a consumer's, even if only the database knows that outbox.
        let all = Self::all(settings);
        let discovered = all.discover().await;
        if let Some(outbox) = discovered.outboxes.iter().find(|outbox| outbox.name == name) {
            return Ok(Self::single(settings, outbox));
        }
        if let Some(tenant) = discovered.invalid.iter().find(|tenant| tenant.name == name) {
            return Err(CommandError::Failed(format!("outbox `{}`: {}", excerpt(name), tenant.problem)));
        }

        // No outbox has this name, so it may be that of a consumer.
        if let Some(outbox) = find_configured(settings, |outbox| has_consumer_named(outbox, name)) {
            return Ok(Self::single(settings, outbox));
        }

        // Any other consumer is known only by its schema, which is `consumer_<name>`. That is usually a recorded
        // consumer, but it is a configured outbox if `database.schema` names it, for example.
        let recorded = all.recorded_consumers().await.unwrap_or_else(|error| {
            tracing::warn!("cannot look for a Rust consumer: {error}");
            Vec::new()
        });
        let schema = format!("consumer_{name}");
        if let Some(outbox) = find_configured(settings, |outbox| outbox.name == schema) {
            return Ok(Self::single(settings, outbox));
        }
        if let Some(outbox) = recorded.iter().find(|outbox| outbox.name == name || outbox.name == schema) {
            return Ok(Self::single(settings, outbox));
        }

        Err(all.unknown_outbox(name, &discovered, &recorded))
    }

    /// Returns the error for a name that no outbox has.
    fn unknown_outbox(&self, name: &str, discovered: &Discovered, recorded: &[Outbox]) -> CommandError {
        let known: Vec<&str> = discovered.outboxes.iter().chain(recorded).map(|outbox| outbox.name.as_str()).collect();

        // Tenants can be too many to list, and the wanted one may be missing only because discovery failed.
        if self.is_all_tenants() {
            if let Some(error) = discovered.errors.first() {
                return CommandError::Failed(format!("discovery failed: {error}"));
            }
            return match nearest(name, known) {
                Some(similar) => no_such_outbox(name, &format!("did you mean `{}`?", one_line(similar))),
                None => no_such_outbox(name, "`outbox-relay status` lists them"),
            };
        }

        match known[..] {
            [_only_outbox] => CommandError::Usage(format!("--outbox: {NO_OTHER_OUTBOXES}, and no consumer was found")),
            _ => no_such_outbox(name, &format!("the outboxes are {}", known.join(", "))),
        }
    }

    /// Selects the configured outbox that has this route.
    ///
    /// If none has it, this selects all outboxes, as for any command without `--outbox`. The command then acts on the
    /// first, and fails there if the route is unknown.
    pub(super) fn by_route(settings: &'a Settings, route: &str) -> Result<Self, CommandError> {
        let all = Self::all(settings);
        if all.is_all_tenants() {
            return Ok(all);
        }

        let owners: Vec<&Outbox> = settings.outboxes.iter().filter(|outbox| outbox.has_route(route)).collect();
        match owners[..] {
            [] => Ok(all),
            [owner] => Ok(Self::single(settings, owner)),
            // The main outbox wins, so that the command means the same as in a file without consumers.
            [first, ..] if matches!(first.kind, OutboxKind::Main) => Ok(all),
            _ => {
                let names = owners.iter().map(|outbox| outbox.name.as_str()).collect::<Vec<_>>().join(", ");
                Err(CommandError::Usage(format!("--outbox NAME is required, because these have the route: {names}")))
            }
        }
    }

    /// Like [`by_route`](Self::by_route), but also finds the route of a recorded queue.
    ///
    /// A queue's route has the name of its destination. If the destination no longer has `queue = true`, the queue may
    /// still be paused, so `resume` must find it. `pause` must not, because pausing that queue would not stop the
    /// destination.
    pub(super) async fn by_route_to_resume(settings: &'a Settings, route: &str) -> Result<Self, CommandError> {
        let all = Self::all(settings);
        let is_configured_route = settings.outboxes.iter().any(|outbox| outbox.has_route(route));
        if all.is_all_tenants() || is_configured_route || !has_destination(settings, route) {
            return Self::by_route(settings, route);
        }

        // After any error the list may lack the queue.
        let Discovered { outboxes, errors, .. } = all.discover().await;
        if let Some(error) = errors.last() {
            return Err(CommandError::Failed(error.clone()));
        }

        // No configured outbox has the route, so one that does is a recorded queue.
        match outboxes.iter().find(|outbox| outbox.has_route(route)) {
            Some(queue) => Ok(Self::single(settings, queue)),
            None => Ok(all),
        }
    }

    /// Selects the first outbox that has this dead letter, or all outboxes if none has it. Tenants are not searched,
    /// and an outbox that cannot be read counts as not having it.
    pub(super) async fn by_dead_letter(settings: &'a Settings, id: EventId) -> Self {
        let all = Self::all(settings);
        if all.is_all_tenants() {
            return all;
        }

        let mut outboxes = all.discover().await.outboxes;
        outboxes.extend(all.recorded_consumers().await.unwrap_or_default());

        for outbox in outboxes {
            let mut admin = for_admin::service_as_operator(&outbox);
            // Here and below, `Box::pin` keeps a large future off the stack.
            if Box::pin(admin.dead_letter(id)).await.is_ok() {
                return Self::single(settings, &outbox);
            }
        }
        all
    }

    /// Whether a single outbox was selected, instead of all.
    pub(super) const fn is_single(&self) -> bool {
        matches!(self.extent, Extent::Single(_))
    }

    /// Returns the selected outboxes that are known without connecting. Never empty.
    pub(super) fn configured(&self) -> &[Outbox] {
        match &self.extent {
            Extent::Single(outbox) => std::slice::from_ref(outbox),
            Extent::All => &self.settings.outboxes,
        }
    }

    /// The outbox on which a command acts by default.
    pub(super) fn first(&self) -> &Outbox {
        &self.configured()[0]
    }

    /// The selected outboxes after the [`first`](Self::first) that are known without connecting. Empty if a single
    /// outbox is selected.
    pub(super) fn others(&self) -> &[Outbox] {
        &self.configured()[1..]
    }

    /// Returns outboxes that together have each selected destination once. A queue repeats a destination of another
    /// outbox, so it is left out unless it is the single selected outbox.
    pub(super) fn destination_owners(&self) -> impl Iterator<Item = &Outbox> {
        self.configured().iter().filter(|outbox| self.is_single() || !outbox.is_queue())
    }

    /// Whether the configuration has tenants and none was singled out. Commands then print a result for each.
    pub(super) const fn is_all_tenants(&self) -> bool {
        !self.is_single() && self.settings.tenant_discovery.is_some()
    }

    /// Returns the [`first`](Self::first) outbox, for a command that acts on only one. Fails if that is no natural
    /// default: with tenants, or with several consumers and no main outbox.
    pub(super) fn require_one(&self) -> Result<&Outbox, CommandError> {
        if self.is_all_tenants() {
            return Err(outbox_required("`[outboxes]`"));
        }

        // The main outbox always comes first, so if a consumer does, there is no main outbox.
        let has_only_consumers = self.first().consumer().is_some();
        if has_only_consumers && self.destination_owners().count() > 1 {
            return Err(outbox_required("several consumers"));
        }
        Ok(self.first())
    }

    /// Returns an operator's admin service for the outbox of [`require_one`](Self::require_one).
    pub(super) fn admin(&self) -> Result<AdminService, CommandError> {
        self.require_one().map(for_admin::service_as_operator)
    }

    /// Returns the consumers that the database has but the configuration lacks. They may belong to another service, so
    /// they are not part of "all outboxes", and a command changes one only if `--outbox` names it.
    pub(super) async fn recorded_consumers(&self) -> Result<Vec<Outbox>, AdminError> {
        let Settings { database, outboxes, .. } = self.settings;
        // There is no database to ask if `database.url` is unset, as it may be when tenants have their own URLs.
        if database.pg.is_none() {
            return Ok(Vec::new());
        }

        // `local_queues` lists the schemas of all consumers in the database, whichever outbox it is called for.
        let mut schemas = Box::pin(for_admin::service_as_relay(self.settings.first_outbox()).local_queues()).await?;
        schemas.retain(|schema| outboxes.iter().all(|outbox| outbox.schema() != schema));
        Ok(schemas.iter().map(|schema| Outbox::recorded_consumer(database, schema)).collect())
    }

    /// Lists the selected outboxes, including those that only the database knows. These are the tenants, or else the
    /// configured outboxes followed by the recorded queues.
    pub(super) async fn discover(&self) -> Discovered {
        if let Extent::Single(outbox) = &self.extent {
            return Discovered::single(outbox);
        }

        match &self.settings.tenant_discovery {
            Some(tenants) => self.discover_tenants(&tenants.sources).await,
            None => self.discover_queues().await,
        }
    }

    async fn discover_tenants(&self, sources: &[Discovery]) -> Discovered {
        let Listing { outboxes, errors, warnings } = Discovery::list(sources).await;

        let template = self.settings.first_outbox();
        let mut found = Discovered { errors, warnings, ..Discovered::default() };
        for (name, config) in outboxes {
            match config {
                Ok(config) => found.outboxes.push(template.tenant(name, config)),
                Err(problem) => found.invalid.push(InvalidTenant { name, problem }),
            }
        }
        found
    }

    async fn discover_queues(&self) -> Discovered {
        let mut found = Discovered { outboxes: self.settings.outboxes.clone(), ..Discovered::default() };
        for outbox in self.destination_owners() {
            match Box::pin(recorded_queues(outbox)).await {
                Ok(queues) => found.outboxes.extend(queues),
                Err(error) => found.errors.push(error.message),
            }
        }
        found
    }
}

/// The result of [`Selection::discover`].
#[derive(Debug, Default)]
pub(super) struct Discovered {
    pub(super) outboxes: Vec<Outbox>,
    pub(super) invalid: Vec<InvalidTenant>,
    /// Why outboxes may be missing.
    pub(super) errors: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Discovered {
    pub(super) fn single(outbox: &Outbox) -> Self {
        Self { outboxes: vec![outbox.clone()], ..Self::default() }
    }

    /// The outboxes after the first. Except with tenants, the first is that of [`Selection::first`].
    pub(super) fn others(&self) -> &[Outbox] {
        self.outboxes.get(1..).unwrap_or_default()
    }
}

/// A tenant whose settings are invalid.
#[derive(Debug)]
pub(super) struct InvalidTenant {
    pub(super) name: String,
    pub(super) problem: String,
}

/// Finds a configured outbox that can be selected. With `[outboxes]`, the one entry is only a template for the tenants,
/// so it cannot.
fn find_configured(settings: &Settings, is_wanted: impl Fn(&Outbox) -> bool) -> Option<&Outbox> {
    settings.outboxes.iter().find(|outbox| !outbox.is_tenant() && is_wanted(outbox))
}

fn has_consumer_named(outbox: &Outbox, name: &str) -> bool {
    outbox.consumer().is_some_and(|consumer| consumer.name == name)
}

fn has_destination(settings: &Settings, name: &str) -> bool {
    settings.outboxes_except_queues().any(|outbox| outbox.destination(name).is_some())
}

fn no_such_outbox(name: &str, hint: &str) -> CommandError {
    CommandError::Usage(format!("--outbox: there is no outbox `{}`; {hint}", excerpt(name)))
}

fn outbox_required(reason: &str) -> CommandError {
    CommandError::Usage(format!("--outbox NAME is required with {reason}; `outbox-relay status` lists the names"))
}

/// Returns the queues that relays have used for `outbox`, and that the configuration lacks.
async fn recorded_queues(outbox: &Outbox) -> Result<Vec<Outbox>, AdminError> {
    let mut queues = Vec::new();
    for RecordedQueue { queue, is_active, .. } in for_admin::service_as_relay(outbox).queues().await? {
        if !outbox.queues.contains(&queue) {
            queues.push(Outbox { kind: OutboxKind::RecordedQueue { is_active }, ..outbox.queue(&queue) });
        }
    }
    Ok(queues)
}
