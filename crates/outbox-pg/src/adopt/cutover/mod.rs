//! Generates the SQL of a cut-over. Its trigger copies each new row to the outbox, and hides the row from the *old
//! relay*, the program that has published the table so far. How it does that depends on the [`OldRelay`], which may
//! mark the rows that it has sent, delete them, or read a replication slot.
//!
//! The cut-over also pauses every route of the outbox, so that no forwarded event overtakes the old relay's rows. The
//! drain or a rollback ends that pause.
//!
//! The script is assembled from templates with `{name}` placeholders. It installs fixed functions that interpret the
//! mapping. Each table has its own schema for them. The later steps (drain, requeue,
//! rollback and clean-up) call those functions, so they act on the mapping that was installed.
//!
//! | Folder in `sql` | Contents |
//! |---|---|
//! | `forward` | The functions that run for each new row |
//! | `check` | Tests that run once, and stop the script if the trigger could fail a service's writes |
//! | `install` | The pause, the triggers, and any change to the table |
//! | `rollback` | The functions that only a rollback calls |
//! | `steps` | The separate scripts that follow a cut-over |
//!
//! `docs/reference/cutover-example.sql` shows the result for one table.
//!
//! # Updates
//! When the trigger forwards at commit, updates have these effects:
//!
//! | The service | `--published` | `--delete-rows` | `--old-slot` |
//! |---|---|---|---|
//! | Inserts a row, and updates it in that transaction | Sent as committed | Sent as committed | Sent as inserted |
//! | Inserts and deletes it in one transaction | Not sent | Sent as inserted | Sent as inserted |
//! | Later makes it pending again | Sent again | An upsert inserts, and is sent | Not sent |
//! | Later changes anything else | Not sent | The row is gone | Not sent |
//!
//! - A row that is sent again keeps its event ID.
//! - A move to another partition counts as an insert, so it can repeat the event. Within the inserting transaction, it
//!   puts the row after that transaction's later rows.
//! - With `--published`, a row that is inserted as already published is sent too.
//! - A row that was unpublished at the cut-over stays with the old relay, whatever updates it.
//! - A transaction can forward its rows so far with `SET CONSTRAINTS outbox_forward IMMEDIATE`. It must do so before it
//!   writes to the outbox directly, or else its commit fails.
//!
//! Without that statement, altering the table after an insert also fails, with "pending trigger events".

mod encode;
mod marks;
mod quote;
mod requeue;
#[cfg(test)]
mod tests;

use sha2::{Digest as _, Sha256};

use self::encode::Encoder;
use self::quote::{identifier, json_literal, literal, name_literal, render};
use super::table::Table;
use crate::db::schema::{SchemaName, new_event_id};
use crate::wal::TableMapping;

/// PostgreSQL silently truncates longer identifiers.
const MAX_NAME_BYTES: usize = 63;

/// The `suffix` of a generated name that has none.
const NO_SUFFIX: &str = "";

/// The templates with which every script starts.
const START_TEMPLATES: &[&str] = &[
    include_str!("sql/begin.sql"),
    include_str!("sql/forward/convert.sql"),
    include_str!("sql/forward/store.sql"),
    include_str!("sql/check/mapping.sql"),
];

// The rest of the script, for each kind of `OldRelay`. The `install` templates lock the table against writers, so they
// come as late as possible.
const MARKS_TEMPLATES: &[&str] = &[
    ORDER,
    include_str!("sql/forward/marks.sql"),
    include_str!("sql/rollback/marks.sql"),
    include_str!("sql/check/marks.sql"),
    PAUSE,
    include_str!("sql/install/marks.sql"),
];
const DELETES_TEMPLATES: &[&str] = &[
    ORDER,
    include_str!("sql/forward/types.sql"),
    include_str!("sql/rollback/reinsert.sql"),
    include_str!("sql/check/deletes.sql"),
    PAUSE,
    include_str!("sql/install/deletes.sql"),
];
const SLOT_TEMPLATES: &[&str] = &[
    include_str!("sql/forward/types.sql"),
    include_str!("sql/rollback/reinsert.sql"),
    PAUSE,
    include_str!("sql/install/slot_table.sql"),
    include_str!("sql/check/slot.sql"),
    include_str!("sql/install/slot.sql"),
];

const ORDER: &str = include_str!("sql/forward/order.sql");
const PAUSE: &str = include_str!("sql/install/pause.sql");
const WARN: &str = include_str!("sql/check/warn.sql");
const COMMIT: &str = include_str!("sql/commit.sql");

// The templates of the later steps.
const STEP_BEGIN: &str = include_str!("sql/steps/begin.sql");
const DRAIN: &str = include_str!("sql/steps/drain.sql");
const REQUEUE: &str = include_str!("sql/steps/requeue.sql");
const ROLLBACK_SLOT: &str = include_str!("sql/steps/rollback_slot.sql");
const ROLLBACK: &str = include_str!("sql/steps/rollback.sql");
const RETIRE: &str = include_str!("sql/steps/retire.sql");
const CLEANUP: &str = include_str!("sql/steps/cleanup.sql");

/// The SQL for each step of a cut-over. The table's owner runs all of them.
///
/// # Changing the table
/// While the trigger is installed, you can add columns, and widen any type but that of `id_salt`. These changes make
/// the services' writes fail, and `check --connect` reports all but the last:
///
/// - A mapped or marked column is renamed or dropped.
/// - Row security applies to the table's owner.
/// - The owner lacks privileges on a partition.
/// - An enum loses the published value.
/// - A new constraint rejects the mark.
///
/// `docs/guides/migrating.md` has the steps to rename or drop such a column.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Cutover {
    /// Tests the mapping, pauses all routes and installs the trigger, in one transaction.
    pub script: String,
    /// Returns one row, whose column `drained` is true once the old relay has published the earlier rows. Unless the
    /// old relay reads a slot, the column `waiting` counts the remaining rows. Once it is true, the query
    /// resumes the routes.
    pub drain: String,
    /// Forwards the rows that the old relay left unpublished, and marks them as published. Only for
    /// [`OldRelay::Marks`].
    ///
    /// The rows go ahead of their aggregates' waiting events while the routes are paused, and after newer events once
    /// they have resumed.
    pub requeue: Option<String>,
    /// Hands the table's pending events back to the old relay and removes the trigger, or fails without changes.
    ///
    /// Dead letters stay in the outbox.
    pub rollback: String,
    /// Removes the trigger once no service writes to the table. Unless the mapping has a filter, later inserts fail.
    pub cleanup: String,
    /// Why the rollback would fail while events are pending. The script raises this as a warning too.
    pub rollback_problem: Option<String>,
}

impl Cutover {
    /// Generates the SQL, or explains why the table, the mapping and the old relay do not fit together.
    pub(crate) fn new(
        schema: &SchemaName,
        table: &Table,
        mapping: &TableMapping,
        old: &OldRelay,
        forward_at: ForwardAt,
    ) -> Result<Self, String> {
        mapping.validate().map_err(|error| error.to_string())?;
        let mapping = without_retention(mapping);

        // The encoder knows how the installed functions turn a row into an event, and an event back into a row.
        let encoder = Encoder::new(table, &mapping)?;

        let mut values = placeholders(schema, table, &mapping, &encoder, forward_at);
        values.extend(old_relay_placeholders(table, &mapping, old)?);

        // If the trigger only marks rows, a rollback marks them as pending again. Otherwise it has to rebuild the rows
        // from their events, which is not possible for every mapping.
        let marks_rows = matches!(old, OldRelay::Marks { .. });
        let rollback_problem = if marks_rows { None } else { encoder.rollback_problem() };

        let mut script_templates = START_TEMPLATES.to_vec();
        if let Some(problem) = &rollback_problem {
            values.push(("warning", literal(problem)));
            script_templates.push(WARN);
        }
        script_templates.extend(match old {
            OldRelay::Marks { .. } => MARKS_TEMPLATES,
            OldRelay::Deletes => DELETES_TEMPLATES,
            OldRelay::Slot(_) => SLOT_TEMPLATES,
        });
        script_templates.push(COMMIT);

        let rollback_templates: &[&str] = match old {
            OldRelay::Marks { .. } | OldRelay::Deletes => &[STEP_BEGIN, ROLLBACK],
            OldRelay::Slot(_) => &[STEP_BEGIN, ROLLBACK_SLOT, ROLLBACK],
        };

        Ok(Self {
            // Blank lines separate the sections of this long script. The later steps are short, and have none.
            script: render_all(&script_templates, &values).join("\n"),
            drain: render(DRAIN, &values),
            requeue: marks_rows.then(|| render_all(&[STEP_BEGIN, REQUEUE], &values).concat()),
            rollback: render_all(rollback_templates, &values).concat(),
            cleanup: render(CLEANUP, &values),
            rollback_problem,
        })
    }

    /// Returns the script, followed by the later steps as comments. Running the result performs only the cut-over.
    #[must_use]
    pub fn document(&self) -> String {
        let mut text = self.script.clone();

        push_commented_step(
            &mut text,
            "Drain (--sql=drain). Repeat it until `drained` is true, which resumes the routes.",
            &self.drain,
        );
        if let Some(requeue) = &self.requeue {
            let title = "Requeue (--sql=requeue). Optional: forwards the rows that the old relay gave up on.";
            push_commented_step(&mut text, title, requeue);
        }
        push_commented_step(&mut text, "Rollback (--sql=rollback). Stop outbox-relay first.", &self.rollback);
        let title = "Clean-up (--sql=cleanup). Run it only when no service writes to the table.";
        push_commented_step(&mut text, title, &self.cleanup);

        text
    }
}

/// How the relay that is being replaced finds rows. This decides how new rows are hidden from it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OldRelay {
    /// Polls for rows that are not marked as published.
    Marks {
        /// The columns and values that new rows get. For a timestamp column, `now` is the time of the inserting
        /// transaction.
        published: Vec<(String, String)>,
        /// The columns and values of rows that the old relay has yet to send. `None` is NULL.
        pending: Vec<(String, Option<String>)>,
    },
    /// Reads whatever rows exist. The trigger deletes each new row again in the same transaction.
    Deletes,
    /// Reads the WAL through this replication slot, as Debezium does. The table is replaced by an unlogged one.
    Slot(String),
}

/// When the trigger forwards a row. [`OldRelay::Slot`] always forwards at the insert.
///
/// The choice is between a row's final values and the order in which rows were written. No trigger can have both,
/// because an event takes its place in the order when it is stored, and is never updated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ForwardAt {
    /// When the transaction commits, so that the event has the row's final values. After an insert, the transaction
    /// cannot alter, index or truncate the table. If it then writes to the outbox directly, its commit fails, because
    /// that event would come first.
    #[default]
    Commit,
    /// When the row is inserted, so that events keep the order in which they were written. Later updates of the row in
    /// that transaction are not sent.
    Insert,
}

/// Removes the settings for deleting old rows from the table, which a cut-over never does. Otherwise the trigger would
/// read the columns of the `retention_key` for nothing.
fn without_retention(mapping: &TableMapping) -> TableMapping {
    let mut mapping = mapping.clone();
    mapping.retention = None;
    mapping.retention_key.clear();
    mapping
}

/// Returns the name and value of each placeholder that every cut-over has. A name that ends in `_literal` is a string
/// literal that holds the object's name.
fn placeholders(
    outbox_schema: &SchemaName,
    table: &Table,
    mapping: &TableMapping,
    encoder: &Encoder<'_>,
    forward_at: ForwardAt,
) -> Vec<(&'static str, String)> {
    let qualified = |name: &str| format!("{}.{}", identifier(&table.schema), identifier(name));
    let cutover_schema = cutover_schema(table);

    // For `OldRelay::Slot`, the original table gets this name when an unlogged one replaces it.
    let renamed_table = name_that_fits(table, &table.name, "_before");

    let timing = match forward_at {
        ForwardAt::Commit => "INITIALLY DEFERRED",
        ForwardAt::Insert => "NOT DEFERRABLE",
    };

    // The clean-up step removes the trigger, after which no relay would read new rows. So it retires the table by
    // making inserts fail. A mapping with a filter leaves some rows to the old relay, so its table stays in use.
    let retire = match mapping.filter {
        Some(_) => String::new(),
        None => render(RETIRE, &[("table", qualified(&table.name))]),
    };

    vec![
        ("timing", timing.to_owned()),
        ("is_deferred", (forward_at == ForwardAt::Commit).to_string()),
        ("retire", retire),
        ("pause_name", literal(&format!("cutover:{}.{}", table.schema, table.name))),
        ("new_event_id", new_event_id().to_owned()),
        ("schema", outbox_schema.quoted().to_owned()),
        ("events_literal", outbox_schema.literal("events")),
        ("scheduled_literal", outbox_schema.literal("scheduled")),
        ("cutover", identifier(&cutover_schema)),
        ("cutover_literal", name_literal(&[&cutover_schema])),
        ("table", qualified(&table.name)),
        ("table_name", identifier(&table.name)),
        ("table_literal", name_literal(&[&table.schema, &table.name])),
        ("renamed_table", qualified(&renamed_table)),
        ("renamed_table_name", identifier(&renamed_table)),
        ("mapping", json_literal(&encoder.mapping_json())),
    ]
}

/// Returns the values of the placeholders for this kind of old relay, or explains why it does not fit the table.
fn old_relay_placeholders(
    table: &Table,
    mapping: &TableMapping,
    old: &OldRelay,
) -> Result<Vec<(&'static str, String)>, String> {
    match old {
        OldRelay::Marks { published, pending } => marks::placeholders(table, mapping, published, pending),
        OldRelay::Deletes => Ok(Vec::new()),
        OldRelay::Slot(_) if mapping.filter.is_some() => {
            Err("a filter cannot be used with --old-slot: no relay would see the skipped rows".to_owned())
        }
        OldRelay::Slot(_) if table.is_partitioned => {
            Err("a partitioned table cannot be replaced by an unlogged one; use capture".to_owned())
        }
        OldRelay::Slot(slot) => Ok(vec![("slot", literal(slot))]),
    }
}

fn render_all(templates: &[&str], values: &[(&str, String)]) -> Vec<String> {
    templates.iter().map(|template| render(template, values)).collect()
}

/// Appends a later step as a comment.
fn push_commented_step(text: &mut String, title: &str, sql: &str) {
    text.extend(["\n-- ", title, "\n"]);
    for line in sql.lines() {
        text.extend(["--   ", line, "\n"]);
    }
}

/// Returns the name of the schema that holds the table's functions.
fn cutover_schema(table: &Table) -> String {
    let stem = format!("cutover_{}", table.name);

    if table.schema == "public" {
        name_that_fits(table, &stem, NO_SUFFIX)
    } else {
        // Tables in different schemas can have the same name, and the hash tells them apart.
        name_with_hash(table, &stem, NO_SUFFIX)
    }
}

/// Joins `stem` and `suffix`, or returns a [`name_with_hash`] if the result is too long for an identifier.
fn name_that_fits(table: &Table, stem: &str, suffix: &str) -> String {
    if stem.len() + suffix.len() <= MAX_NAME_BYTES {
        format!("{stem}{suffix}")
    } else {
        name_with_hash(table, stem, suffix)
    }
}

/// Joins as much of `stem` as fits, a hash of the table's qualified name, and `suffix`.
///
/// The later steps may be generated by a later version, and find the installed objects by name. The results of this
/// function and of [`name_that_fits`] must therefore never change.
fn name_with_hash(table: &Table, stem: &str, suffix: &str) -> String {
    let digest = Sha256::new().chain_update(&table.schema).chain_update(b"\0").chain_update(&table.name).finalize();
    let short_hash = hex::encode(&digest[..4]);
    let tail = format!("_{short_hash}{suffix}");

    let stem_bytes = stem.floor_char_boundary(MAX_NAME_BYTES - tail.len());
    format!("{}{tail}", &stem[..stem_bytes])
}
