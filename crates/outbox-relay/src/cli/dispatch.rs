//! Loads the configuration and runs one command.
//!
//! [`dispatch`] loads the settings, starts logging and the Tokio runtime, and selects the outboxes on which the command
//! acts. [`run`] then calls the command's module.
//!
//! Unless a single outbox is selected, some commands cover every outbox, while most act only on the default one, which
//! is the first. `--all-outboxes` instead repeats a command on each.

use std::num::NonZeroUsize;

use outbox_core::Provision;
use tokio::runtime::Runtime;

use super::args::{Args, Command, Invocation, Migrate};
use super::commands::dead_letters::DeadLettersCommand;
use super::commands::inbox::InboxCommand;
use super::commands::routes::RoutesCommand;
use super::commands::{
    adopt, audit, blocked, check, dead_letters, enqueue, events, gaps, generate, handlers, inbox, init, migrate,
    migrate_sql, provision, purge, replay, retries, routes, scheduled, status, wal,
};
use super::print::output::Output;
use super::print::program;
use super::selection::Selection;
use super::{all_outboxes, daemon, find_outbox, logging};
use crate::admin::failure::CommandError;
use crate::cli::brokers::Transforms;
use crate::cli::settings::table::Broker;
use crate::cli::settings::{self, Inputs, Needs, Settings, for_admin};

/// Runs the command in `args`. Completions and man pages are generated from `definition`. `transforms` are the changes
/// that a custom binary makes to the events of its routes.
pub(super) fn dispatch(
    args: Args,
    definition: clap::Command,
    brokers: &'static [Broker],
    transforms: Transforms,
) -> Result<(), CommandError> {
    let inputs = Inputs { file: args.config, env: std::env::vars_os().collect(), overrides: args.set };
    // Messages suggest further commands, which must repeat these flags to reach the same database.
    program::set_config_flags(inputs.config_flags());

    let command = match args.invocation {
        Invocation::Command(command) => *command,
        Invocation::Generate(artifact) => return generate::run(artifact, definition),
        Invocation::Init { .. } if !inputs.overrides.is_empty() => {
            return Err(CommandError::Usage("init does not accept --set; edit the file that it creates".to_owned()));
        }
        Invocation::Init(init_args) => {
            // A binary with transforms refuses a configuration that lacks their route, so the new file must have it.
            let required_route = transforms.first_route();
            return init::init(brokers, &init_args, required_route, inputs.file.as_deref(), args.output);
        }
    };

    let selects_outboxes = args.outbox.is_some() || args.all_outboxes;
    let needs = needs(&command, selects_outboxes);
    let settings = load_settings_and_start_logging(&inputs, needs, brokers, &transforms)?;

    let runtime = start_runtime()?;
    // In this file, `Box::pin` keeps the largest futures off the stack.
    let result = if args.all_outboxes {
        runtime.block_on(Box::pin(all_outboxes::run(&Selection::unrestricted(&settings), command, args.output)))
    } else {
        runtime.block_on(select_and_run(&settings, args.outbox.as_deref(), command, &transforms, args.output))
    };

    // A write to stdout blocks forever if that is a pipe that nothing reads. It cannot be cancelled, so do not wait for
    // blocking tasks.
    runtime.shutdown_background();
    result
}

/// Returns the parts of the configuration that a command requires. `selects_outboxes` is whether `--outbox` or
/// `--all-outboxes` is given. Finding those outboxes can take a database, even for a command that only prints SQL.
const fn needs(command: &Command, selects_outboxes: bool) -> Needs {
    match command {
        Command::Run { .. } | Command::Check { .. } => Needs { database: true, route: true },
        Command::Migrate(Migrate::Sql(_) | Migrate::Roles(_)) => Needs { database: selects_outboxes, route: false },
        Command::Provision { .. } => Needs { database: false, route: true },
        Command::Inbox(InboxCommand::Sql { .. }) => Needs { database: false, route: false },
        _ => Needs { database: true, route: false },
    }
}

/// Loads the settings, and starts logging as they say.
///
/// Misspelt environment variables, and files that a client library cannot read, are reported too: among the errors if
/// the configuration is invalid, or else as warnings in the log.
fn load_settings_and_start_logging(
    inputs: &Inputs,
    needs: Needs,
    brokers: &'static [Broker],
    transforms: &Transforms,
) -> Result<Settings, CommandError> {
    let mut hints = settings::near_miss::variables(&inputs.env, brokers);
    hints.extend(settings::foreign_files::with_byte_order_mark(&inputs.env));

    let settings = match settings::load(inputs, needs, brokers) {
        Ok(settings) => settings,
        Err(problems) => return Err(CommandError::Config(problems.into_iter().chain(hints).collect())),
    };
    if needs.route {
        transforms.check(&settings)?;
    }

    logging::start(settings.log, brokers);
    for hint in hints {
        tracing::warn!("{hint}");
    }
    Ok(settings)
}

fn start_runtime() -> Result<Runtime, CommandError> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(worker_threads())
        .enable_all()
        .build()
        .map_err(|error| CommandError::Failed(format!("cannot start the runtime: {error}")))
}

/// Returns the number of worker threads: one per two CPUs, unless `TOKIO_WORKER_THREADS` is set.
///
/// That is half of Tokio's default, and gives a machine with two CPUs a single thread. Publishing an event costs a
/// third less CPU on one thread than on two that wake each other, and one thread handles about 50,000 events per
/// second.
fn worker_threads() -> usize {
    if let Ok(text) = std::env::var("TOKIO_WORKER_THREADS")
        && let Ok(threads) = text.parse::<NonZeroUsize>()
    {
        return threads.get();
    }

    let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    cpus.div_ceil(2)
}

async fn select_and_run(
    settings: &Settings,
    outbox_flag: Option<&str>,
    command: Command,
    transforms: &Transforms,
    output: Output,
) -> Result<(), CommandError> {
    let selection = select(settings, outbox_flag, &command).await?;
    if let Some(outbox) = selection.single_outbox() {
        // Suggested commands then include `--outbox`.
        program::set_outbox(&outbox.name);
    }
    Box::pin(run(&selection, command, transforms, output)).await
}

/// Selects the outbox that `--outbox` names, or else the one with the command's route or dead letter, if there is one.
async fn select<'a>(
    settings: &'a Settings,
    outbox_flag: Option<&str>,
    command: &Command,
) -> Result<Selection<'a>, CommandError> {
    if let Some(name) = outbox_flag {
        if refuses_outbox_flag(command, settings) {
            return Err(CommandError::Usage("--outbox: `run` and `console` always serve all outboxes".to_owned()));
        }
        return Ok(Selection::single(settings, find_outbox::by_name(settings, name).await?));
    }

    let found = match command {
        Command::Routes(RoutesCommand::Pause { name, .. }) => find_outbox::by_route(settings, name)?,
        Command::Routes(RoutesCommand::Resume { name, .. }) => find_outbox::by_route_to_resume(settings, name).await?,
        Command::DeadLetters(DeadLettersCommand::Show { event_id }) => {
            Box::pin(find_outbox::by_dead_letter(settings, (*event_id).into())).await
        }
        _ => None,
    };

    match found {
        Some(outbox) => Ok(Selection::single(settings, outbox)),
        None => Ok(Selection::unrestricted(settings)),
    }
}

/// Whether the command cannot be limited to one outbox. For `console`, that is so only with tenants, although the error
/// message leaves this condition out.
const fn refuses_outbox_flag(command: &Command, settings: &Settings) -> bool {
    match command {
        Command::Run { .. } => true,
        Command::Console => settings.tenant_discovery.is_some(),
        _ => false,
    }
}

async fn run(
    selection: &Selection<'_>,
    command: Command,
    transforms: &Transforms,
    output: Output,
) -> Result<(), CommandError> {
    let settings = selection.settings;
    match command {
        Command::Run { until_idle: true, timeout } => {
            Box::pin(daemon::until_idle::run(settings, transforms, timeout)).await
        }
        Command::Run { .. } => daemon::run(settings, transforms).await,
        Command::Console => daemon::console::run(settings, selection.known()).await,

        Command::Migrate(Migrate::Up(args)) => migrate::up(selection, &args, output).await,
        Command::Migrate(Migrate::Status) => migrate::status(selection, output).await,
        Command::Migrate(Migrate::Sql(args)) => migrate_sql::sql(selection, &args, output),
        Command::Migrate(Migrate::Roles(args)) => migrate_sql::roles(selection, &args, output),
        Command::Check { connect, show, allow_unsafe } => {
            check::run(selection, check::Options { connect, show, accepts_risks: allow_unsafe }, output).await
        }
        Command::Provision { apply, grow, allow_unsafe } => {
            // clap refuses `--apply` together with `--grow`.
            let mode = match (apply, grow) {
                (true, _) => Provision::Create,
                (false, true) => Provision::Grow,
                (false, false) => Provision::Inspect,
            };
            provision::run(selection, mode, allow_unsafe, output).await
        }

        Command::Status { exit_code } => status::run(selection, exit_code, output).await,
        Command::Inbox(command) => inbox::run(selection, command, output).await,
        Command::Events(command) => events::run(selection, command, output).await,
        Command::Handlers(command) => handlers::run(selection.require_default()?, command, output).await,
        Command::Gaps(command) => gaps::run(selection, command, output).await,

        // `default_admin` and `require_default` fail if the default outbox would be an arbitrary choice.
        Command::Routes(command) => routes::run(selection.default_admin()?, selection, command, output).await,
        Command::Audit(command) => audit::run(selection.default_admin()?, selection, command, output).await,
        Command::DeadLetters(command) => {
            dead_letters::run(selection.default_admin()?, selection, command, output).await
        }
        Command::Blocked(command) => blocked::run(selection.default_admin()?, selection, command, output).await,
        Command::Retries(command) => retries::run(selection.default_admin()?, selection, command, output).await,
        Command::Scheduled(command) => scheduled::run(selection.default_admin()?, selection, command, output).await,
        Command::Replay(args) => {
            replay::run(selection.default_admin()?, selection.settings, selection.require_default()?, args, output)
                .await
        }
        Command::Purge(args) => {
            purge::run(selection.default_admin()?, selection.require_default()?, args, output).await
        }
        Command::Enqueue(args) => enqueue::run(selection.default_admin()?, &args, output).await,

        Command::Wal(command) => {
            let service = for_admin::capture_service(settings, selection.require_default()?)?;
            Box::pin(wal::run(service, command, output)).await
        }
        Command::Adopt(args) => Box::pin(adopt::run(settings, selection.require_default()?, &args, output)).await,
    }
}
