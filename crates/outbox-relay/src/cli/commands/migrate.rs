//! `migrate up` and `migrate status`.
//!
//! Both act on every selected outbox, in one of two modes:
//!
//! - Usually they go through the outboxes in order: the service's own, each consumer's, and each destination's queue.
//!   They stop at the first failure.
//! - With `[outboxes]`, they work on the tenants concurrently, and print a line for each.
//!
//! All outboxes have the same migrations. A queue also needs setting up, and a consumer has further tables, such as its
//! inbox. The doorbell trigger can be switched on or off.

use clap::Args;
use outbox_pg::SchemaName;
use outbox_pg::migrate::{MigrateError, MigrationStatus};
use serde::Serialize;

use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::response::Items;
use crate::admin::{AdminService, TriggerChange};
use crate::cli::each::{OutboxResult, run_on_each_with};
use crate::cli::print::output::{Output, print_json, print_report, print_text};
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, OutboxKind, for_admin};
use crate::cli::source;

/// The target of this module's logs. Users can filter by it, so it does not follow the module's path.
const LOG_TARGET: &str = "outbox_relay::cli::migrate";

/// The error if a Citus cluster still commits in one phase after migrating. `outbox-pg` has already logged the cause.
const NO_TWO_PHASE_COMMIT: &str = "Citus refused to set up two-phase commit, so a coordinator crash can lose events; \
    register the coordinator with citus_set_coordinator_host, and run this as an owner of the outbox's tables that can \
    log in to the workers";

#[derive(Debug, Args)]
pub(crate) struct UpArgs {
    /// Restore the doorbell, the trigger that notifies idle relays
    #[arg(long, conflicts_with = "no_doorbell")]
    doorbell: bool,
    /// Omit or remove the doorbell trigger until --doorbell restores it. Required for PREPARE TRANSACTION; also set
    /// relay.wakeup = "poll"
    #[arg(long)]
    no_doorbell: bool,
}

/// Applies pending migrations, and switches the doorbell if a flag asks for it.
pub(crate) async fn up(selection: &Selection<'_>, args: &UpArgs, output: Output) -> Result<(), CommandError> {
    if selection.is_all_tenants() {
        return for_each_tenant(selection, async |outbox| migrate_outbox(outbox, args).await, output).await;
    }

    // Migrate one at a time and in order, because a queue can be set up only after the outbox that fills it.
    let outboxes = selection.known();
    let first = Box::pin(migrate_outbox(&outboxes[0], args)).await?;
    let mut lines = vec![first.describe_with_schema(outboxes[0].schema())];

    for outbox in &outboxes[1..] {
        let result = Box::pin(migrate_outbox(outbox, args)).await;
        let migrated = result.map_err(|error| after_partial_success(&lines.join("; "), error))?;
        lines.push(migrated.describe_with_schema(outbox.schema()));
    }

    // The JSON output lists only the migrations of the first outbox.
    let items = first.applied.into_iter().map(|version| Migration { version, state: "applied" }).collect();
    print_report(output, &lines.join("\n"), &Items::new(items))
}

/// Lists the migrations of the first outbox, and then fails if any outbox is out of date.
pub(crate) async fn status(selection: &Selection<'_>, output: Output) -> Result<(), CommandError> {
    if selection.is_all_tenants() {
        return for_each_tenant(selection, check_tenant, output).await;
    }

    let outboxes = selection.known();
    let status = for_admin::admin_with_relay_login(&outboxes[0]).setup().read_migrations().await?;
    let items = list_migrations(&status);
    let text: String = items.iter().map(|item| format!("{} {}\n", item.version, item.state)).collect();
    print_report(output, &text, &Items::new(items))?;

    for outbox in outboxes {
        Box::pin(ensure_up_to_date(outbox)).await?;
    }
    Ok(())
}

/// Puts what has been done in front of the error, which would otherwise suggest that nothing has changed.
fn after_partial_success(done_so_far: &str, error: CommandError) -> CommandError {
    error.context(done_so_far)
}

/// Fails unless the tenant is up to date. The output has the same form as that of `migrate up` with nothing to apply.
async fn check_tenant(outbox: &Outbox) -> Result<Migrated, CommandError> {
    ensure_up_to_date(outbox).await?;
    Ok(Migrated::UP_TO_DATE)
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Migration {
    version: i64,
    state: &'static str,
}

/// What `migrate up` did to one outbox.
#[derive(Debug, Serialize)]
struct Migrated {
    /// The versions that this run applied.
    applied: Vec<i64>,
    /// What else it changed or found, such as "doorbell trigger removed".
    #[serde(skip)]
    remarks: Vec<String>,
}

impl Migrated {
    const UP_TO_DATE: Self = Self { applied: Vec::new(), remarks: Vec::new() };

    /// For example: "2 migrations applied; doorbell trigger removed".
    fn describe(&self) -> String {
        let mut text = match self.applied.len() {
            0 => "up to date".to_owned(),
            1 => "1 migration applied".to_owned(),
            count => format!("{count} migrations applied"),
        };
        for remark in &self.remarks {
            text += &format!("; {remark}");
        }
        text
    }

    /// Like [`describe`](Self::describe), as a sentence about the schema.
    fn describe_with_schema(&self, schema: &SchemaName) -> String {
        if self.applied.is_empty() {
            format!("schema {schema} is {}", self.describe())
        } else {
            format!("schema {schema}: {}", self.describe())
        }
    }
}

/// Migrates one outbox, switches its doorbell, sets up what its kind needs, and checks that its database is safe.
async fn migrate_outbox(outbox: &Outbox, args: &UpArgs) -> Result<Migrated, CommandError> {
    let schema = outbox.schema();
    let mut admin = for_admin::admin_with_relay_login(outbox);

    let was_damaged = admin.setup().read_layout().await?.damaged_order().is_some();
    let applied = admin.setup().migrate().await?;
    let mut migrated = Migrated { applied, remarks: Vec::new() };
    if was_damaged && migrated.applied.is_empty() {
        migrated.remarks.push("order at commit repaired".to_owned());
    }
    migrated.remarks.extend(switch_doorbell(&mut admin, args).await?);

    match &outbox.kind {
        OutboxKind::Queue(queue) => admin.queues().set_up(queue).await?,
        // A recorded consumer is one that only the database knows of, and that `--outbox` has selected.
        OutboxKind::Consumer(_) | OutboxKind::RecordedConsumer => {
            let done_so_far = migrated.describe_with_schema(schema);
            let pending = source::migrate_consumer_tables(outbox.pg()?)
                .await
                .map_err(|error| after_partial_success(&done_so_far, error))?;
            match pending {
                Some(pending) => tracing::warn!(target: LOG_TARGET, "{pending}"),
                None => migrated.remarks.push("the inbox is up to date".to_owned()),
            }
        }
        // Setting up a queue takes its definition, which this configuration does not have for a recorded one.
        OutboxKind::RecordedQueue { .. } | OutboxKind::Main | OutboxKind::Tenant => {}
    }

    check_distributed_database(&mut admin, &migrated.describe_with_schema(schema)).await?;
    Ok(migrated)
}

/// Fails if the outbox is in a Citus cluster that does not commit in two phases, because a crash could then lose
/// events. Logs any other problem with how the tables are distributed.
async fn check_distributed_database(admin: &mut AdminService, done_so_far: &str) -> Result<(), CommandError> {
    let layout = admin.setup().read_layout().await?;

    // The description that this returns advises `migrate up`, which has just run, so the error has its own text.
    let commits_in_one_phase = layout.one_phase_commit().is_some();
    if commits_in_one_phase {
        return Err(CommandError::Failed(format!("{done_so_far}, but {NO_TWO_PHASE_COMMIT}")));
    }

    if let Some(problem) = layout.problem() {
        tracing::warn!(target: LOG_TARGET, "{problem}");
    }
    Ok(())
}

/// Adds or removes the doorbell trigger if a flag asks for it, and describes the change.
async fn switch_doorbell(admin: &mut AdminService, args: &UpArgs) -> Result<Option<String>, CommandError> {
    let (change, description) = match (args.doorbell, args.no_doorbell) {
        (true, _) => (TriggerChange::AddDoorbell, "doorbell trigger restored"),
        (false, true) => (TriggerChange::RemoveDoorbell, "doorbell trigger removed"),
        // The schema keeps an earlier choice, so that a service can migrate at every start.
        (false, false) => return Ok(None),
    };

    let has_changed = admin.setup().change_trigger(change).await?;
    Ok(has_changed.then(|| description.to_owned()))
}

/// Runs `call` on every tenant. Text output gets a line for each as soon as it is done, while JSON output is one value
/// at the end.
async fn for_each_tenant(
    selection: &Selection<'_>,
    call: impl AsyncFn(&Outbox) -> Result<Migrated, CommandError>,
    output: Output,
) -> Result<(), CommandError> {
    if let Some(discovery) = &selection.settings.tenant_discovery {
        for warning in &discovery.warnings {
            tracing::warn!(target: LOG_TARGET, "{warning}");
        }
    }

    let tenants = selection.discover().await;
    let results = run_on_each_with(&tenants, call, |item| print_tenant(item, output)).await?;

    if output == Output::Json {
        print_json(&results)?;
    } else if results.items.is_empty() {
        print_text("no outboxes were found")?;
    }
    results.ensure_success()
}

fn print_tenant(item: &OutboxResult<Migrated>, output: Output) -> Result<(), CommandError> {
    if output != Output::Text {
        return Ok(());
    }

    let line = match item.outcome() {
        Ok(migrated) => format!("{}: {}", item.outbox, migrated.describe()),
        Err(error) => format!("{}: error: {error}", item.outbox),
    };
    print_text(&one_line(&line))
}

async fn ensure_up_to_date(outbox: &Outbox) -> Result<(), CommandError> {
    let schema = outbox.schema();
    let mut admin = for_admin::admin_with_relay_login(outbox);
    let status = admin.setup().read_migrations().await?;

    // The schema's table of applied migrations is foreign if it belongs to another application.
    if status.is_foreign() {
        return Err(CommandError::failed(&MigrateError::Foreign { schema: schema.quoted().to_owned() }));
    }

    if let OutboxKind::Queue(queue) = &outbox.kind {
        let is_ready = status.is_current() && admin.queues().has_been_set_up(queue).await?;
        if !is_ready {
            return Err(out_of_date(&format!("schema {schema} is missing or out of date")));
        }
    } else if !status.is_current() {
        return Err(out_of_date(&format!("schema {schema} lacks {} migrations", status.pending.len())));
    }

    if matches!(outbox.kind, OutboxKind::Consumer(_) | OutboxKind::RecordedConsumer)
        && let Some(pending) = source::describe_pending_migrations(outbox.pg()?).await?
    {
        return Err(CommandError::Failed(pending));
    }
    Ok(())
}

fn out_of_date(problem: &str) -> CommandError {
    CommandError::Failed(format!("{problem}: run `outbox-relay migrate up`"))
}

/// Every migration known to the binary or the database, oldest first.
fn list_migrations(status: &MigrationStatus) -> Vec<Migration> {
    let mut all = Vec::new();
    for &version in &status.applied {
        let state = if status.unknown.contains(&version) { "unknown" } else { "applied" };
        all.push(Migration { version, state });
    }
    for &version in &status.pending {
        all.push(Migration { version, state: "pending" });
    }

    all.sort_by_key(|migration| migration.version);
    all
}
