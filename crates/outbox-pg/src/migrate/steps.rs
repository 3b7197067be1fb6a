//! The embedded migrations and their sqlx-compatible checksums.
//!
//! # Internal objects
//!
//! The functions `history_partitions`, `extend_history`, `purge_history` and `ring_doorbell` are internal. So are
//! `order_at_commit`, `mark_history` and `renumber_moved`, which keep the order with the domain `event_counter` and the
//! sequence `history_mark`. `history_between` is unused, but relays of 0.2.0 check that it exists.
//!
//! `cancel`, `extend_history`, `purge_history`, `order_at_commit`, `mark_history` and `renumber_moved` are
//! `SECURITY DEFINER` and revoked from `PUBLIC`. The rest use the caller's privileges.
//!
//! Each partition of `history` has its own primary key `(id, event_id, published_at)`, and no other index. No migration
//! creates the table `capture_copied`, which comes from `wal sql`, or the column `queues` of `config_in_force`, which
//! the first queued destination adds. `capture_copied` holds the keys of captured rows that await clean-up.
//!
//! | First key of an advisory lock | Held by |
//! |---|---|
//! | 1869968482 | A sleeping relay, for the doorbell. The second key is the OID of `events` |
//! | 1869968483 | A running relay, for crash detection |
//! | 1869968488 | A command that pauses relays, such as `events erase`, until its transaction ends |

use sqlx::SqlSafeStr;
use sqlx::migrate::{Migration, MigrationType};

/// Embeds a file from the folder that the build script has found.
macro_rules! migration {
    ($file:literal) => {
        include_str!(concat!("../../", env!("MIGRATIONS_DIR"), "/", $file))
    };
}

/// One migration, with the SQL that applies and reverts it.
pub(crate) struct Step {
    pub(crate) version: i64,
    pub(crate) name: &'static str,
    pub(crate) up: &'static str,
    pub(crate) down: &'static str,
}

/// All migrations, oldest first. A test compares this list with the `migrations` directory.
pub(crate) const STEPS: &[Step] = &[
    Step {
        version: 20_261_130_000_001,
        name: "outbox",
        up: migration!("20261130000001_outbox.up.sql"),
        down: migration!("20261130000001_outbox.down.sql"),
    },
    Step {
        version: 20_261_201_000_001,
        name: "doorbell",
        up: migration!("20261201000001_doorbell.up.sql"),
        down: migration!("20261201000001_doorbell.down.sql"),
    },
    Step {
        version: 20_261_217_000_001,
        name: "sharing",
        up: migration!("20261217000001_sharing.up.sql"),
        down: migration!("20261217000001_sharing.down.sql"),
    },
    Step {
        version: 20_261_217_000_002,
        name: "audit",
        up: migration!("20261217000002_audit.up.sql"),
        down: migration!("20261217000002_audit.down.sql"),
    },
    Step {
        version: 20_261_217_000_003,
        name: "condition",
        up: migration!("20261217000003_condition.up.sql"),
        down: migration!("20261217000003_condition.down.sql"),
    },
    Step {
        version: 20_261_217_000_005,
        name: "history",
        up: migration!("20261217000005_history.up.sql"),
        down: migration!("20261217000005_history.down.sql"),
    },
    Step {
        version: 20_261_218_000_001,
        name: "cancel",
        up: migration!("20261218000001_cancel.up.sql"),
        down: migration!("20261218000001_cancel.down.sql"),
    },
    Step {
        version: 20_261_223_000_001,
        name: "doorbell_condition",
        up: migration!("20261223000001_doorbell_condition.up.sql"),
        down: migration!("20261223000001_doorbell_condition.down.sql"),
    },
    Step {
        version: 20_261_225_000_001,
        name: "replica_identity",
        up: migration!("20261225000001_replica_identity.up.sql"),
        down: migration!("20261225000001_replica_identity.down.sql"),
    },
    Step {
        version: 20_261_225_000_002,
        name: "enqueue_jsonb",
        up: migration!("20261225000002_enqueue_jsonb.up.sql"),
        down: migration!("20261225000002_enqueue_jsonb.down.sql"),
    },
    Step {
        version: 20_261_225_000_003,
        name: "route_pause",
        up: migration!("20261225000003_route_pause.up.sql"),
        down: migration!("20261225000003_route_pause.down.sql"),
    },
    Step {
        version: 20_261_225_000_004,
        name: "capture",
        up: migration!("20261225000004_capture.up.sql"),
        down: migration!("20261225000004_capture.down.sql"),
    },
    Step {
        version: 20_261_229_000_001,
        name: "history_key",
        up: migration!("20261229000001_history_key.up.sql"),
        down: migration!("20261229000001_history_key.down.sql"),
    },
    Step {
        version: 20_261_229_000_002,
        name: "replay_order",
        up: migration!("20261229000002_replay_order.up.sql"),
        down: migration!("20261229000002_replay_order.down.sql"),
    },
    Step {
        version: 20_261_229_000_003,
        name: "doorbell_hint",
        up: migration!("20261229000003_doorbell_hint.up.sql"),
        down: migration!("20261229000003_doorbell_hint.down.sql"),
    },
    Step {
        version: 20_270_104_000_001,
        name: "time_ordered_ids",
        up: migration!("20270104000001_time_ordered_ids.up.sql"),
        down: migration!("20270104000001_time_ordered_ids.down.sql"),
    },
    Step {
        version: 20_270_105_000_001,
        name: "history_mark",
        up: migration!("20270105000001_history_mark.up.sql"),
        down: migration!("20270105000001_history_mark.down.sql"),
    },
    Step {
        version: 20_270_105_000_002,
        name: "order_at_commit",
        up: migration!("20270105000002_order_at_commit.up.sql"),
        down: migration!("20270105000002_order_at_commit.down.sql"),
    },
    Step {
        version: 20_270_105_000_003,
        name: "moved_timers",
        up: migration!("20270105000003_moved_timers.up.sql"),
        down: migration!("20270105000003_moved_timers.down.sql"),
    },
    Step {
        version: 20_270_105_000_004,
        name: "delivered_routes",
        up: migration!("20270105000004_delivered_routes.up.sql"),
        down: migration!("20270105000004_delivered_routes.down.sql"),
    },
    Step {
        version: 20_270_110_000_001,
        name: "partition_keys",
        up: migration!("20270110000001_partition_keys.up.sql"),
        down: migration!("20270110000001_partition_keys.down.sql"),
    },
    Step {
        version: 20_270_110_000_002,
        name: "commit_without_history",
        up: migration!("20270110000002_commit_without_history.up.sql"),
        down: migration!("20270110000002_commit_without_history.down.sql"),
    },
    Step {
        version: 20_270_110_000_003,
        name: "shared_retention",
        up: migration!("20270110000003_shared_retention.up.sql"),
        down: migration!("20270110000003_shared_retention.down.sql"),
    },
];

impl Step {
    /// Returns the checksum that sqlx records for this migration.
    pub(crate) fn checksum(&self) -> Vec<u8> {
        let up = self.up.into_sql_str();
        Migration::new(self.version, self.name.into(), MigrationType::ReversibleUp, up, false).checksum.into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_migrations_match_the_directory() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/", env!("MIGRATIONS_DIR"));
        let mut files: Vec<String> = std::fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name.ends_with(".sql"))
            .collect();
        files.sort();
        let listed: Vec<String> = STEPS
            .iter()
            .flat_map(|step| ["down", "up"].map(|way| format!("{}_{}.{way}.sql", step.version, step.name)))
            .collect();
        assert_eq!(files, listed);
        assert!(STEPS.is_sorted_by_key(|step| step.version));
    }
}
