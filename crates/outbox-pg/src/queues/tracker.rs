//! Remembers what a relay has last learned about the leftovers. No I/O.
//!
//! Three kinds of transaction report here, possibly at the same time:
//!
//! - An acquisition shows whether the relay's configuration is in force, and decides what happens to each leftover.
//! - A closing decides that again, in order to stop copying events into the leftovers that are empty.
//! - A recount only refreshes the numbers of events.
//!
//! A slow closing or recount must not overwrite a newer decision. Each decision therefore gets a new [`Version`], and
//! a result that is based on an older version is discarded.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::leftover::{Leftover, LeftoverHandle};
use super::queue::{Contents, Queue};

/// One relay's knowledge of the leftovers.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    /// For each destination that has no queue now, the one that it may have had, by the destination's name.
    leftover_handles: Mutex<BTreeMap<String, Arc<LeftoverHandle>>>,
    latest: watch::Sender<Decision>,
}

impl Tracker {
    pub(super) fn add_leftover_handle(&self, name: &str, handle: Arc<LeftoverHandle>) {
        self.leftover_handles.lock().insert(name.to_owned(), handle);
    }

    pub(super) fn leftover_handle(&self, name: &str) -> Option<Arc<LeftoverHandle>> {
        self.leftover_handles.lock().get(name).cloned()
    }

    pub(super) fn leftover_handles(&self) -> Vec<Arc<LeftoverHandle>> {
        self.leftover_handles.lock().values().cloned().collect()
    }

    /// Returns the handles of the leftovers into which `route` still copies its events.
    pub(super) fn handles_receiving_from(&self, route: &str) -> Vec<Arc<LeftoverHandle>> {
        self.leftover_handles
            .lock()
            .values()
            .filter(|handle| handle.route == route && handle.receives_copies())
            .cloned()
            .collect()
    }

    pub(super) fn version(&self) -> Version {
        self.latest.borrow().version
    }

    pub(super) fn leftovers(&self) -> Vec<Leftover> {
        self.latest.borrow().leftovers().to_vec()
    }

    /// Returns the leftovers together with the version to which they belong.
    pub(super) fn versioned_leftovers(&self) -> (Version, Vec<Leftover>) {
        let latest = self.latest.borrow();
        (latest.version, latest.leftovers().to_vec())
    }

    /// Returns the contents of a leftover at its last count, or `None` if it has not been seen before.
    pub(super) fn last_count(&self, queue: &Queue) -> Option<Contents> {
        let latest = self.latest.borrow();
        let leftover = latest.leftovers().iter().find(|leftover| leftover.queue == *queue)?;
        Some(leftover.contents)
    }

    /// Whether `route` must wait until a leftover is empty.
    pub(super) fn is_route_held(&self, route: &str) -> bool {
        self.latest.borrow().leftovers().iter().any(|leftover| leftover.held_routes.contains(route))
    }

    /// Returns the fingerprint of this relay's configuration, or `None` on standby.
    pub(super) fn fingerprint(&self) -> Option<String> {
        match &self.latest.borrow().standing {
            Standing::InForce { fingerprint, .. } => Some(fingerprint.clone()),
            Standing::Standby { .. } => None,
        }
    }

    pub(super) fn renamed_queues(&self) -> Vec<String> {
        match &self.latest.borrow().standing {
            Standing::Standby { renamed_queues } => renamed_queues.clone(),
            Standing::InForce { .. } => Vec::new(),
        }
    }

    /// Returns a future that completes at the first acquisition after this call, or when the tracker is dropped.
    pub(super) fn next_acquisition(&self) -> impl Future<Output = ()> + use<> {
        let mut latest = self.latest.subscribe();
        async move {
            let _ = latest.changed().await; // fails only if the tracker has been dropped
        }
    }

    /// Stores what an acquisition has decided, and completes the futures of `next_acquisition`.
    pub(super) fn on_acquisition(&self, standing: Standing) {
        self.latest.send_modify(|latest| self.replace_decision(latest, standing));
    }

    /// Stores what a closing has decided, unless there has been another decision since `based_on`.
    pub(super) fn on_closing(&self, based_on: Version, standing: Standing) {
        self.modify_without_notifying(|latest| {
            if latest.version == based_on {
                self.replace_decision(latest, standing);
            }
        });
    }

    /// Stores the new counts, unless there has been another decision since `based_on`. The version stays the same.
    pub(super) fn on_recount(&self, based_on: Version, recounted: Vec<Leftover>) {
        self.modify_without_notifying(|latest| {
            if latest.version == based_on
                && let Standing::InForce { leftovers, .. } = &mut latest.standing
            {
                *leftovers = recounted;
            }
        });
    }

    /// The task that awaits `next_acquisition` is the one that recounts and closes. A notification would make it wake
    /// itself.
    fn modify_without_notifying(&self, modify: impl FnOnce(&mut Decision)) {
        self.latest.send_if_modified(|latest| {
            modify(latest);
            false // `watch` keeps the change, and notifies only on `true`
        });
    }

    /// Makes `standing` the next version, and starts or stops the copying into each leftover as it says.
    fn replace_decision(&self, latest: &mut Decision, standing: Standing) {
        let next = Decision { version: Version(latest.version.0 + 1), standing };

        for leftover in next.leftovers() {
            if let Some(handle) = self.leftover_handles.lock().get(leftover.queue.name()) {
                handle.set_receives_copies(leftover.receives_copies());
            }
        }

        *latest = next;
    }
}

/// The number of acquisitions and closings that have been recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version(u64);

/// Whether a relay's configuration is the one that runs, and what the relay knows about the queues in each case.
#[derive(Debug)]
pub(super) enum Standing {
    /// Relays with another configuration run, or this relay has made no acquisition yet.
    Standby {
        /// The queues in use whose destinations this relay's configuration renames.
        renamed_queues: Vec<String>,
    },
    InForce {
        /// Identifies this relay's configuration.
        fingerprint: String,
        leftovers: Vec<Leftover>,
    },
}

/// The result of one acquisition or closing.
#[derive(Debug)]
struct Decision {
    version: Version,
    standing: Standing,
}

impl Decision {
    fn leftovers(&self) -> &[Leftover] {
        match &self.standing {
            Standing::InForce { leftovers, .. } => leftovers,
            Standing::Standby { .. } => &[],
        }
    }
}

impl Default for Decision {
    fn default() -> Self {
        Self { version: Version(0), standing: Standing::Standby { renamed_queues: Vec::new() } }
    }
}
