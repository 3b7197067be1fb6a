//! Compares the relays' markers with the liveness locks that are held. Does no I/O.
//!
//! A marker has the form "key/server start time/background PIDs". It shows that the relay has held its lock since the
//! server last started. Only then does a missing lock indicate a crash. The PIDs are needed because recovery from a
//! backend crash keeps the start time but replaces all background processes.

use outbox_core::unstable::LeaseState;
use sqlx::FromRow;

/// A lease as of one renewal, in the form "relay ID/renewal time". It no longer matches once the lease is renewed.
pub(super) type LeaseVersion = String;

/// The row of `liveness_check.sql`.
#[derive(Debug, FromRow)]
pub(super) struct Census {
    /// The keys of the liveness locks that are held.
    held: Vec<String>,
    /// The server's start time, in the form that markers store.
    started: String,
    /// The PIDs of the server's background processes.
    #[sqlx(rename = "pids")]
    processes: Vec<String>,
    leases: Vec<LeaseVersion>,
    /// The [`LeaseState`] of each of those leases, as JSON.
    states: Vec<String>,
}

impl Census {
    /// Returns the marker of the relay with this key, if its lock is held.
    pub(super) fn marker(&self, key: i32) -> Option<String> {
        if !self.held.contains(&key.to_string()) {
            return None;
        }
        Some(format!("{key}/{}/{}", self.started, self.processes.join(",")))
    }

    /// Returns the leases whose relays may have crashed.
    pub(super) fn missing(&self) -> Vec<LeaseVersion> {
        let mut missing = Vec::new();
        for (lease, state) in self.leases.iter().zip(&self.states) {
            let marker = LeaseState::from_json(state).liveness;
            if marker.is_some_and(|marker| self.lacks_lock(&marker)) {
                missing.push(lease.clone());
            }
        }
        missing
    }

    /// Whether the marker is from this run of the server, and its lock is no longer held.
    fn lacks_lock(&self, marker: &str) -> bool {
        let parts: Vec<&str> = marker.split('/').collect();
        let [key, started, processes] = parts[..] else { return false };

        let has_same_processes = processes.split(',').any(|pid| self.processes.iter().any(|running| running == pid));
        let is_held = self.held.iter().any(|held| held == key);
        started == self.started && has_same_processes && !is_held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marker_from_this_run_of_the_server_can_lack_its_lock() {
        let markers = ["7/1.5/8,9", "6/1.5/3,9", "6/1.4/8,9", "6/1.5/3,4", "6/1.5/", "6", ""];
        let census = Census {
            held: vec!["7".to_owned()],
            started: "1.5".to_owned(),
            processes: vec!["8".to_owned(), "9".to_owned()],
            leases: markers.map(str::to_owned).to_vec(),
            states: markers.map(|marker| format!(r#"{{"liveness":"{marker}"}}"#)).to_vec(),
        };
        assert_eq!(census.missing(), ["6/1.5/3,9"]);
        assert_eq!((census.marker(7).as_deref(), census.marker(6)), (Some(markers[0]), None));
    }
}
