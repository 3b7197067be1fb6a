//! The outboxes on which a command acts.
//!
//! A [`Selection`] is either all outboxes, or a single one that the user has named. The main outbox and the consumers
//! are known from the configuration, tenants from the database, and queues from either.
//!
//! Commands that read also cover the database's Rust consumers. A change reaches one only by name, because it may be
//! another service's.

use super::discover::{self, Discovered};
use crate::admin::AdminService;
use crate::admin::failure::CommandError;
use crate::cli::settings::{Outbox, Settings, for_admin};

/// Why a flag that chooses among outboxes is refused if the main outbox is the only one.
pub(super) const NO_OTHER_OUTBOXES: &str = "the configuration has no `[outboxes]` section and no queued destination";

/// All outboxes of the configuration, or a single one.
#[derive(Debug)]
pub(super) struct Selection<'a> {
    pub(super) settings: &'a Settings,
    /// The outbox that `--outbox`, a route or a dead letter has selected, or `None` for all.
    single: Option<Box<Outbox>>,
}

impl<'a> Selection<'a> {
    pub(super) const fn unrestricted(settings: &'a Settings) -> Self {
        Self { settings, single: None }
    }

    pub(super) fn single(settings: &'a Settings, outbox: Outbox) -> Self {
        Self { settings, single: Some(Box::new(outbox)) }
    }

    pub(super) fn single_outbox(&self) -> Option<&Outbox> {
        self.single.as_deref()
    }

    /// Whether a single outbox was selected, instead of all.
    pub(super) const fn is_single(&self) -> bool {
        self.single.is_some()
    }

    /// Whether the configuration has tenants and none was singled out. Commands then print a result for each.
    pub(super) const fn is_all_tenants(&self) -> bool {
        !self.is_single() && self.settings.has_tenants()
    }

    /// Lists the selected outboxes that a command may change, including the tenants and queues that only the database
    /// knows.
    pub(super) async fn discover(&self) -> Discovered {
        match self.single_outbox() {
            Some(outbox) => Discovered::single(outbox),
            None => discover::all(self.settings).await,
        }
    }

    /// Lists the selected outboxes for a command that only reads. That adds the consumers which are in no
    /// configuration, such as those written in Rust.
    pub(super) async fn discover_readable(&self) -> Discovered {
        match self.single_outbox() {
            Some(outbox) => Discovered::single(outbox),
            None => Box::pin(discover::all_readable(self.settings)).await,
        }
    }

    /// Returns the selected outboxes that are known without asking the database: the single one, or else those of the
    /// configuration. In place of tenants, the configuration has one entry with the settings that they share.
    pub(super) fn known(&self) -> &[Outbox] {
        match self.single_outbox() {
            Some(outbox) => std::slice::from_ref(outbox),
            None => &self.settings.outboxes,
        }
    }

    /// The outbox on which a command acts by default: the single one, or else the main outbox, or else the first that
    /// is configured.
    pub(super) fn default_outbox(&self) -> &Outbox {
        &self.known()[0]
    }

    /// The [`known`](Self::known) outboxes other than the default one, which is always listed first.
    pub(super) fn known_others(&self) -> &[Outbox] {
        &self.known()[1..]
    }

    /// Returns the [`known`](Self::known) outboxes for a command that goes through their destinations.
    ///
    /// A queue has the same destination as the outbox that fills it. If all outboxes are selected, the queues are
    /// therefore left out, so that no destination comes up twice.
    pub(super) fn destination_owners(&self) -> impl Iterator<Item = &Outbox> {
        self.known().iter().filter(|outbox| self.is_single() || !outbox.is_queue())
    }

    /// Returns the default outbox, for a command that acts on only one. Fails if the choice would be arbitrary: among
    /// tenants, or among several consumers.
    pub(super) fn require_default(&self) -> Result<&Outbox, CommandError> {
        if self.is_all_tenants() {
            return Err(outbox_required("`[outboxes]`"));
        }

        let selected_consumers = self.known().iter().filter_map(Outbox::consumer).count();
        if selected_consumers > 1 && !self.settings.has_main_outbox() {
            return Err(outbox_required("several consumers"));
        }
        Ok(self.default_outbox())
    }

    /// Returns an operator's admin service for the outbox of [`require_default`](Self::require_default).
    pub(super) fn default_admin(&self) -> Result<AdminService, CommandError> {
        self.require_default().map(for_admin::admin_for_operator)
    }
}

fn outbox_required(reason: &str) -> CommandError {
    CommandError::Usage(format!("--outbox NAME is required with {reason}; `outbox-relay status` lists the names"))
}
