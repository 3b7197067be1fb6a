//! Recognizes databases in which an outbox may not keep its guarantees: those that span several servers, and those
//! whose triggers for order at commit are damaged or conflict with the user's own objects.
//!
//! Some distributed products are not supported at all. Citus is, if the outbox consists of plain tables on the
//! coordinator, the server that clients connect to. The other servers are workers, which hold the tables that Citus
//! manages.
//!
//! Workers commit after the coordinator, so an event can arrive before its change is visible. After a crash, that can
//! last for `citus.recover_2pc_interval`. Capture reads only the coordinator's WAL, so it misses the workers' rows.
//!
//! Citus does not count a plain table as a participant of a transaction. If the transaction also wrote to one worker,
//! Citus commits that worker first and the coordinator afterwards, and a crash in between keeps the change without its
//! event. Any write to a managed table makes Citus use two-phase commit instead. The outbox's tables therefore need the
//! trigger from `migrate/sql/two_phase_commit.sql`, which makes such a write.
//!
//! That trigger, `outbox_two_phase_commit`, writes to the empty table `two_phase_commit` whenever a statement inserts
//! into or deletes from `events`, `scheduled` or the inbox. Its function is `SECURITY DEFINER`, so producers need no
//! further privilege.

use sqlx::{Executor as _, FromRow, PgConnection, Row as _};

use crate::SchemaName;
use crate::db::{session, statement};

const CITUS_CATALOG: &str = "pg_catalog.pg_dist_partition";

const NO_WATERMARK: &str = "the relay finds late commits through one server's locks and sequence, so with several \
                            servers it can deliver events late and out of order";

const UNSUPPORTED: [Unsupported; 4] = [
    Unsupported { sign: "CockroachDB", name: "CockroachDB", reason: NO_WATERMARK },
    Unsupported { sign: "-YB-", name: "YugabyteDB", reason: NO_WATERMARK },
    Unsupported { sign: "rds_aurora.limitless_subclusters", name: "Aurora Limitless", reason: NO_WATERMARK },
    Unsupported {
        sign: "sys.iam_pg_role_mappings",
        name: "Aurora DSQL",
        reason: "it lacks the triggers, PL/pgSQL and table locks that the outbox needs",
    },
];

/// Where the tables of one schema are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    unsupported: Option<&'static Unsupported>,
    /// `None` unless the database belongs to a Citus cluster.
    citus: Option<Citus>,
    order_faults: OrderFaults,
}

/// Why order at commit cannot work.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct OrderFaults {
    damage: Option<String>,
    is_blocked_by_policies: bool,
    /// The user's objects that can refuse a new row ID, each with its remedy.
    conflicts: Vec<String>,
}

impl Layout {
    /// Returns why the outbox's guarantees do not hold here, with the remedy.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.unsupported()
            .or_else(|| self.misplaced())
            .or_else(|| self.one_phase_commit())
            .or_else(|| self.damaged_order())
            .or_else(|| self.blocked_order())
            .or_else(|| self.conflicting_objects())
    }

    fn conflicting_objects(&self) -> Option<String> {
        if self.order_faults.conflicts.is_empty() {
            return None;
        }

        let conflicts = self.order_faults.conflicts.join("; ");
        Some(format!("concurrent commits can fail, because order at commit updates events.id: {conflicts}"))
    }

    fn blocked_order(&self) -> Option<String> {
        let text = "order at commit can reorder events, because row-level security hides them from its trigger: add a \
                    policy that lets the owner of events select and update every row, or set NO FORCE ROW LEVEL SECURITY";
        self.order_faults.is_blocked_by_policies.then(|| text.to_owned())
    }

    /// Returns why order at commit cannot work, if `migrate up` repairs that.
    #[must_use]
    pub fn damaged_order(&self) -> Option<String> {
        let fault = self.order_faults.damage.as_ref()?;
        Some(format!(
            "order at commit can fail commits or reorder events, because {fault}: run `outbox-relay migrate up` \
             as a role that has the privileges of both the table's and the function's owner"
        ))
    }

    /// Returns the name of an unsupported product, with the reason.
    #[must_use]
    pub fn unsupported(&self) -> Option<String> {
        let Unsupported { name, reason, .. } = self.unsupported?;
        Some(format!("{name} is not supported: {reason}; use PostgreSQL or Citus"))
    }

    /// Returns the problem of an outbox that is on a Citus worker, or whose tables Citus manages.
    fn misplaced(&self) -> Option<String> {
        let citus = self.citus.as_ref()?;
        if citus.is_worker {
            let text = "the outbox is on a Citus worker, so a shard move can reorder events: use an outbox on the \
                        coordinator";
            return Some(text.to_owned());
        }

        if citus.managed.is_empty() {
            return None;
        }

        // `undistribute_table` is no remedy, because it refuses tables with an identity column.
        let remedy = "create an outbox in a new schema, and switch to it when this one is empty";
        let tables = citus.managed.join(", ");
        Some(format!("Citus manages {tables}, so events can be delayed or reordered: {remedy}"))
    }

    /// Returns the problem that `migrate up` fixes.
    #[must_use]
    pub fn one_phase_commit(&self) -> Option<String> {
        let text = "Citus commits its workers separately from the outbox, so a coordinator crash can lose an event or \
                    repeat a handler's changes: run `outbox-relay migrate up`";
        (self.needs_trigger() && self.has_workers()).then(|| text.to_owned())
    }

    /// Returns why capture can lose events here.
    #[must_use]
    pub fn capture_problem(&self) -> Option<String> {
        let text = "capture is not supported on Citus, because it misses every row of a distributed table, and a crash \
                    can lose a row of any other: write events to the outbox directly";
        self.has_workers().then(|| text.to_owned())
    }

    /// Whether the trigger that forces two-phase commit must be installed. A cluster without workers gets it too,
    /// because workers can be added later.
    pub(crate) fn needs_trigger(&self) -> bool {
        self.citus.as_ref().is_some_and(|citus| citus.lacks_trigger && !citus.is_worker && citus.managed.is_empty())
    }

    pub(crate) fn is_citus(&self) -> bool {
        self.citus.is_some()
    }

    fn has_workers(&self) -> bool {
        self.citus.as_ref().is_some_and(|citus| citus.has_workers)
    }
}

/// Reads the layout of a schema, which need not exist. Needs no privileges.
///
/// # Errors
/// Returns the database error.
pub async fn read(conn: &mut PgConnection, schema: &SchemaName) -> Result<Layout, sqlx::Error> {
    let mut layouts = read_all(conn, std::slice::from_ref(schema)).await?;
    Ok(layouts.pop().unwrap_or_default())
}

/// Returns a layout for each schema. Without Citus, that takes two queries.
pub(crate) async fn read_all(conn: &mut PgConnection, schemas: &[SchemaName]) -> Result<Vec<Layout>, sqlx::Error> {
    // A product is recognized by its version text, and the names of catalogs that only it has.
    let rows = conn.fetch_all(sqlx::raw_sql(include_str!("sql/server.sql"))).await?;
    let signs = rows.iter().map(|row| row.try_get(0)).collect::<Result<Vec<String>, _>>()?;
    let unsupported = unsupported(&signs);
    let mut layouts = vec![Layout { unsupported, ..Layout::default() }; schemas.len()];
    let names: Vec<&str> = schemas.iter().map(SchemaName::as_str).collect();

    if unsupported.is_none() {
        let query = statement::query(include_str!("sql/order_at_commit_faults.sql")).bind(names.clone());
        let faults: Vec<(Option<String>, bool, Vec<String>)> = session::fetch_all(conn, query).await?;
        for (layout, (damage, is_blocked_by_policies, conflicts)) in layouts.iter_mut().zip(faults) {
            layout.order_faults = OrderFaults { damage, is_blocked_by_policies, conflicts };
        }
    }

    if signs.iter().any(|sign| sign == CITUS_CATALOG) {
        let rows: Vec<Citus> =
            session::fetch_all(conn, statement::query(include_str!("sql/citus.sql")).bind(names)).await?;

        // The query returns one row for each schema, in order, or none if no cluster has been set up.
        for (layout, citus) in layouts.iter_mut().zip(rows) {
            layout.citus = Some(citus);
        }
    }

    Ok(layouts)
}

/// A product that speaks PostgreSQL's protocol but cannot hold an outbox.
#[derive(Debug, PartialEq, Eq)]
struct Unsupported {
    /// A part of its `version()`, or a catalog that only it has. See `server.sql`.
    sign: &'static str,
    name: &'static str,
    reason: &'static str,
}

fn unsupported(signs: &[String]) -> Option<&'static Unsupported> {
    UNSUPPORTED.iter().find(|product| signs.iter().any(|sign| sign.contains(product.sign)))
}

/// A row of `citus.sql`.
#[derive(Debug, Clone, Default, PartialEq, Eq, FromRow)]
struct Citus {
    has_workers: bool,
    is_worker: bool,
    /// The outbox's tables that Citus manages, quoted where needed.
    managed: Vec<String>,
    /// A table lacks a working trigger to force two-phase commit.
    lacks_trigger: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn products_are_recognized_by_version_or_catalog() {
        for (signs, name) in [
            (&["PostgreSQL 15.18 (Debian 15.18-0+deb12u1) on x86_64-pc-linux-gnu"][..], None),
            (&["PostgreSQL 17.6 on aarch64-unknown-linux-gnu", CITUS_CATALOG], None),
            (&["CockroachDB CCL v24.3.0 (x86_64-pc-linux-gnu)"], Some("CockroachDB")),
            (&["PostgreSQL 15.2-YB-2.25.0.0-b0 on x86_64-pc-linux-gnu"], Some("YugabyteDB")),
            (&["PostgreSQL 16.4", "rds_aurora.limitless_subclusters"], Some("Aurora Limitless")),
            (&["PostgreSQL 16", "sys.iam_pg_role_mappings"], Some("Aurora DSQL")),
        ] {
            let signs: Vec<String> = signs.iter().map(|&sign| sign.to_owned()).collect();
            assert_eq!(unsupported(&signs).map(|product| product.name), name, "{signs:?}");
        }
    }

    #[test]
    fn trigger_is_needed_only_beside_plain_tables_on_a_coordinator() {
        let exposed = Citus { has_workers: true, lacks_trigger: true, ..Citus::default() };
        for (citus, needs_trigger, problem) in [
            (exposed.clone(), true, "commits its workers separately"),
            (Citus { lacks_trigger: false, ..exposed.clone() }, false, ""),
            (Citus { has_workers: false, ..exposed.clone() }, true, ""),
            (Citus { is_worker: true, ..exposed.clone() }, false, "on a Citus worker"),
            (Citus { managed: vec!["outbox.events".to_owned()], ..exposed }, false, "Citus manages outbox.events"),
        ] {
            let layout = Layout { citus: Some(citus), ..Layout::default() };
            let found = layout.problem().unwrap_or_default();
            assert_eq!(layout.needs_trigger(), needs_trigger, "{layout:?}");
            assert!(found.contains(problem) && found.is_empty() == problem.is_empty(), "{found}");
        }
    }
}
