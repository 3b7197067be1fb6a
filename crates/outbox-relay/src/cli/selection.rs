//! The outboxes on which a command acts.
//!
//! A [`Selection`] is either all outboxes, or a single one that `find_outbox` has found. A command that can act on only
//! one takes the first, which is the *main* outbox if there is one: the outbox that the service writes to.
//!
//! The configuration lists the main outbox, the outbox of each consumer, and the *queue* of each destination with
//! `queue = true`. Only the database knows the others:
//!
//! - the *tenants*, which are the many outboxes of the `[outboxes]` section. The configuration then lists a single
//!   entry, the *template* whose routes they share.
//! - the *recorded* queues and consumers, which relays have used but the configuration lacks. They may have been
//!   removed from it, or belong to another program.

use outbox_pg::queues::RecordedQueue;

use crate::admin::failure::CommandError;
use crate::admin::{AdminError, AdminService};
use crate::cli::settings::{Outbox, OutboxKind, Settings, for_admin};
use crate::outboxes::{Discovery, Listing};

/// Why a flag that chooses among outboxes is refused if the main outbox is the only one.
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

    pub(super) fn single(settings: &'a Settings, outbox: Outbox) -> Self {
        Self { settings, extent: Extent::Single(Box::new(outbox)) }
    }

    /// Whether a single outbox was selected, instead of all.
    pub(super) const fn is_single(&self) -> bool {
        matches!(self.extent, Extent::Single(_))
    }

    /// Returns the selected outboxes that are known without [`discover`](Self::discover): the single one, or else those
    /// of the configuration. Never empty.
    pub(super) fn known(&self) -> &[Outbox] {
        match &self.extent {
            Extent::Single(outbox) => std::slice::from_ref(outbox),
            Extent::All => &self.settings.outboxes,
        }
    }

    /// The outbox on which a command acts by default.
    pub(super) fn first(&self) -> &Outbox {
        &self.known()[0]
    }

    /// The [`known`](Self::known) outboxes after the first. Empty if a single outbox is selected.
    pub(super) fn known_after_first(&self) -> &[Outbox] {
        &self.known()[1..]
    }

    /// Returns the [`known`](Self::known) outboxes for a command that goes through their destinations.
    ///
    /// A queue has the same destination as the outbox that fills it. If all outboxes are selected, the queues are
    /// therefore left out, so that no destination comes up twice.
    pub(super) fn destination_owners(&self) -> impl Iterator<Item = &Outbox> {
        self.known().iter().filter(|outbox| self.is_single() || !outbox.is_queue())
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
        let consumer_count = self.known().iter().filter_map(Outbox::consumer).count();
        if has_only_consumers && consumer_count > 1 {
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
        let database = &self.settings.database;
        // There is no database to ask if `database.url` is unset, as it may be when tenants have their own URLs.
        if database.pg.is_none() {
            return Ok(Vec::new());
        }

        // `local_queues` lists the schemas of all consumers in the database, whichever outbox it is called for. Here
        // and below, `Box::pin` keeps a large future off the stack.
        let mut schemas = Box::pin(for_admin::service_as_relay(self.settings.first_outbox()).local_queues()).await?;
        schemas.retain(|schema| !self.settings.has_outbox_in(schema));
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
        for outbox in self.settings.outboxes_except_queues() {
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
    pub(super) fn after_first(&self) -> &[Outbox] {
        self.outboxes.get(1..).unwrap_or_default()
    }
}

/// A tenant whose settings are invalid.
#[derive(Debug)]
pub(super) struct InvalidTenant {
    pub(super) name: String,
    pub(super) problem: String,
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
