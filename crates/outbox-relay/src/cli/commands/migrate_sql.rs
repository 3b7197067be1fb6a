//! `migrate sql` and `migrate roles`: print scripts without connecting to the database.
//!
//! A script covers the service's own outbox, each consumer's outbox, and each destination's queue. Tenants can be in
//! different databases, so `--outbox` must name one of them.

use clap::Args;
use outbox_pg::{RoleNames, SchemaName, migrate};
use serde_json::json;

use crate::admin::failure::CommandError;
use crate::cli::print::output::{Output, print};
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, OutboxKind};
use crate::cli::source;

// tidy: this text is printed, not executed
const SHARE_ROLES: &str = "SET outbox.share_roles TO on;\n";
// tidy: this text is printed, not executed
const CHANGE_PREFIX: &str = "SET outbox.change_prefix TO on;\n";

#[derive(Debug, Args)]
pub(crate) struct RolesArgs {
    /// Start each role's name with NAME, to keep it apart from those of another database on the server
    #[arg(long, value_name = "NAME", value_parser = parse_prefix)]
    prefix: Option<String>,
    /// Allow another prefix than the database's outboxes have, or none
    #[arg(long)]
    change_prefix: bool,
    /// Allow roles that another database uses too; their members can reach the events of both
    #[arg(long)]
    shared: bool,
}

impl RolesArgs {
    fn names(&self) -> RoleNames {
        self.prefix.as_deref().map_or_else(RoleNames::default, RoleNames::with_prefix)
    }
}

fn parse_prefix(text: &str) -> Result<String, &'static str> {
    let is_plain = text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
    let is_reserved = text == "pg" || text.starts_with("pg_");

    if is_plain && !is_reserved {
        Ok(text.to_owned())
    } else {
        Err("use lowercase letters, digits and `_`, and start with a letter but not with `pg_`")
    }
}

#[derive(Debug, Args)]
pub(crate) struct SqlArgs {
    /// Print only the upgrade from VERSION, the latest applied migration in `migrate status`
    #[arg(long, value_name = "VERSION")]
    from: Option<i64>,
    /// Omit the doorbell, the trigger that notifies idle relays
    #[arg(long)]
    no_doorbell: bool,
    /// Omit BEGIN and COMMIT, for a tool that manages the transaction, such as Liquibase
    #[arg(long)]
    no_transaction: bool,
    /// Print one DO block, for a driver that runs only one statement at a time, such as asyncpg; implies
    /// --no-transaction
    #[arg(long)]
    single_statement: bool,
}

/// Prints the migrations of the selected outboxes as one script.
pub(crate) fn sql(selection: &Selection<'_>, args: &SqlArgs, output: Output) -> Result<(), CommandError> {
    let mut scripts = Vec::new();
    for outbox in outboxes_of_one_database(selection)? {
        scripts.push(outbox_sql(outbox, args)?);
    }

    let mut sql = scripts.join("\n");
    if args.single_statement {
        sql = as_single_statement(&sql);
    }
    print_sql(&sql, output)
}

/// Prints the roles and privileges of the selected outboxes as one script.
pub(crate) fn roles(selection: &Selection<'_>, args: &RolesArgs, output: Output) -> Result<(), CommandError> {
    let has_main_outbox = selection.settings.has_main_outbox();

    let mut scripts = Vec::new();
    for outbox in outboxes_of_one_database(selection)? {
        let mut script = roles_sql(outbox, args);
        // One process serves the main outbox and the consumers, so the main outbox's roles get the consumer's too.
        if has_main_outbox && matches!(outbox.kind, OutboxKind::Consumer(_)) {
            script += &args.names().grants_sql(outbox.schema(), selection.settings.default_outbox().schema());
        }
        scripts.push(script);
    }

    print_sql(&scripts.join("\n"), output)
}

pub(crate) fn roles_sql(outbox: &Outbox, args: &RolesArgs) -> String {
    let schema = outbox.schema();
    let names = args.names();
    let script = match &outbox.kind {
        OutboxKind::Queue(queue) => queue.roles_sql_for(&names),
        OutboxKind::Consumer(_) | OutboxKind::RecordedConsumer => {
            let tables = source::migrations(schema);
            format!("{}\n{}{}", names.sql(schema), tables.sql(), tables.grants_sql_for(&names))
        }
        _ => names.sql(schema),
    };

    let share_roles = if args.shared { SHARE_ROLES } else { "" };
    let change_prefix = if args.change_prefix { CHANGE_PREFIX } else { "" };
    format!("{share_roles}{change_prefix}{script}")
}

/// Returns the outboxes that one script can cover.
fn outboxes_of_one_database<'a>(selection: &'a Selection<'_>) -> Result<&'a [Outbox], CommandError> {
    // For tenants, `require_default` always fails, with the error that asks for `--outbox`.
    if selection.is_all_tenants() {
        selection.require_default()?;
    }
    Ok(selection.known())
}

fn outbox_sql(outbox: &Outbox, args: &SqlArgs) -> Result<String, CommandError> {
    let schema = outbox.schema();
    let mut parts = vec![migrations_sql(schema, args)?];

    if args.no_doorbell {
        parts.push(migrate::no_doorbell_sql(schema));
    }

    match &outbox.kind {
        OutboxKind::Queue(queue) => parts.push(queue.setup_sql()),
        OutboxKind::Consumer(_) | OutboxKind::RecordedConsumer => parts.push(source::migrations(schema).sql()),
        _ => {}
    }
    Ok(parts.join("\n"))
}

fn migrations_sql(schema: &SchemaName, args: &SqlArgs) -> Result<String, CommandError> {
    let in_transaction = !args.no_transaction && !args.single_statement;
    let Some(version) = args.from else {
        return Ok(if in_transaction { migrate::sql(schema) } else { migrate::sql_no_transaction(schema) });
    };

    let upgrade = if in_transaction {
        migrate::sql_from(schema, version)
    } else {
        migrate::sql_from_no_transaction(schema, version)
    };
    upgrade.ok_or_else(|| {
        CommandError::Usage(format!("--from: unknown migration {version}; see `outbox-relay migrate status`"))
    })
}

/// Wraps a script in a `DO` block, between dollar quotes.
fn as_single_statement(script: &str) -> String {
    // The quoting tag must not occur in the script, and a schema's name could contain any fixed one.
    let mut tag = "$outbox".to_owned();
    while script.contains(&tag) {
        tag.push('_');
    }

    // tidy: this text is printed, not executed
    format!("DO {tag}$ BEGIN EXECUTE {tag}_script$\n{script}\n{tag}_script$; END {tag}$;\n")
}

fn print_sql(sql: &str, output: Output) -> Result<(), CommandError> {
    print(output, sql, &json!({ "sql": sql }))
}
