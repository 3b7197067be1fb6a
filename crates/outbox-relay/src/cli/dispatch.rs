//! Loads the configuration and runs one command.

use std::num::NonZeroUsize;

use super::args::{Args, Command, Invocation, Migrate};
use super::inbox::InboxCommand;
use super::routes::RoutesCommand;
use super::{
    adopt, all_outboxes, audit, blocked, check, dead_letters, enqueue, events, generate, handlers, history, inbox,
    init, logging, migrate, outboxes, provision, queues, retries, routes, scheduled, status, wal,
};
use crate::admin::failure::CommandError;
use crate::cli::brokers::Transforms;
use crate::cli::settings::table::Broker;
use crate::cli::settings::{self, Inputs, Needs, for_admin};

const NEEDS_OUTBOX: &str = "--outbox NAME is required with `[outboxes]`; `status` lists the names";

/// Returns the number of worker threads: one per two CPUs, unless `TOKIO_WORKER_THREADS` is set. Publishing an event
/// costs a third less CPU on one thread than on two that wake each other, and one thread handles about 50,000 events
/// per second.
fn workers() -> usize {
    let wanted = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|text| text.parse::<NonZeroUsize>().ok());
    let half = |processors: NonZeroUsize| processors.get().div_ceil(2);
    wanted.map_or_else(|| std::thread::available_parallelism().map_or(1, half), NonZeroUsize::get)
}

pub(super) fn dispatch(
    args: Args,
    definition: clap::Command,
    brokers: &'static [Broker],
    transforms: Transforms,
) -> Result<(), CommandError> {
    let command = match args.invocation {
        Invocation::Command(command) => *command,
        Invocation::Generate(artifact) => return generate::run(artifact, definition),
        Invocation::Init { .. } if !args.set.is_empty() => {
            return Err(CommandError::Usage("init does not accept --set; edit the file that it creates".to_owned()));
        }
        Invocation::Init { broker, source } => {
            let broker = broker.as_deref().unwrap_or("webhook");
            return init::init(
                brokers,
                source.as_deref(),
                broker,
                transforms.first_route(),
                args.config.as_deref(),
                args.output,
            );
        }
    };
    let needs = match &command {
        Command::Run { .. } | Command::Check { .. } => Needs { database: true, route: true },
        Command::Migrate(Migrate::Sql(_) | Migrate::Roles) => {
            Needs { database: args.outbox.is_some() || args.all_outboxes, route: false }
        }
        Command::Provision { .. } => Needs { database: false, route: true },
        Command::Inbox(InboxCommand::Sql { .. }) => Needs { database: false, route: false },
        _ => Needs { database: true, route: false },
    };
    let inputs = Inputs { file: args.config, env: std::env::vars_os().collect(), flags: args.set };
    let hints = settings::near_miss::variables(&inputs.env, brokers);
    let mut settings = settings::load(&inputs, needs, brokers)
        .map_err(|problems| CommandError::Config(problems.into_iter().chain(hints.iter().cloned()).collect()))?;
    if needs.route {
        transforms.check(&settings)?;
    }
    logging::start(settings.log, brokers);
    for hint in hints {
        tracing::warn!("{hint}");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers()).enable_all().build();
    let runtime = runtime.map_err(|error| CommandError::Failed(format!("cannot start the runtime: {error}")))?;
    let output = args.output;
    let result = runtime.block_on(async {
        let is_many = settings.outboxes.is_some();
        match (&args.outbox, &command) {
            (Some(name), Command::Console) if !is_many => queues::select(&mut settings, name).await?,
            (Some(_), Command::Run { .. } | Command::Console) => {
                return Err(CommandError::Usage("--outbox: `run` and `console` always serve all outboxes".to_owned()));
            }
            (Some(name), _) if is_many => outboxes::select(&mut settings, name).await?,
            (Some(name), _) => queues::select(&mut settings, name).await?,
            (None, Command::Routes(RoutesCommand::Pause { name, .. })) if !args.all_outboxes => {
                queues::select_route(&mut settings, name, false).await?;
            }
            (None, Command::Routes(RoutesCommand::Resume { name, .. })) if !args.all_outboxes => {
                queues::select_route(&mut settings, name, true).await?;
            }
            (None, _) => {}
        }
        let admin = for_admin::service(&settings);
        let is_many = settings.outboxes.is_some();
        match command {
            command if args.all_outboxes => Box::pin(all_outboxes::run(&settings, command, output)).await,
            Command::Run { until_idle: true, timeout } => {
                Box::pin(crate::cli::daemon::until_idle::run(settings, transforms, timeout)).await
            }
            Command::Run { .. } => crate::cli::daemon::run(settings, transforms).await,
            Command::Console => crate::cli::daemon::console::run(&settings).await,
            Command::Migrate(Migrate::Up { doorbell, no_doorbell }) => {
                let wanted = (doorbell || no_doorbell).then_some(doorbell);
                match is_many {
                    true => outboxes::migrate(&settings, true, wanted, output).await,
                    false => migrate::up(admin, &settings, wanted, output).await,
                }
            }
            Command::Migrate(Migrate::Status) if is_many => outboxes::migrate(&settings, false, None, output).await,
            Command::Migrate(Migrate::Status) => migrate::status(admin, &settings, output).await,
            Command::Check { connect, show } => check::run(admin, &settings, connect, show, output).await,
            Command::Provision { apply } => provision::run(&settings, apply, output).await,
            Command::Status { exit_code } if is_many => {
                status::verdict(outboxes::status(&settings, output).await, exit_code)
            }
            Command::Status { exit_code } => status::verdict(status::run(admin, &settings, output).await, exit_code),
            Command::Inbox(command) => inbox::run(&settings, command, output).await,
            _ if is_many => Err(CommandError::Usage(NEEDS_OUTBOX.to_owned())),
            Command::Migrate(Migrate::Sql(script)) => migrate::sql(&settings, &script, output),
            Command::Migrate(Migrate::Roles) => migrate::roles(&settings, output),
            Command::Events(command) => events::run(admin, &settings, command, output).await,
            Command::Handlers(command) => handlers::run(&settings, command, output).await,
            Command::Routes(command) => routes::run(admin, &settings, command, output).await,
            Command::Audit(command) => audit::run(admin, command, output).await,
            Command::DeadLetters(command) => dead_letters::run(admin, &settings, command, output).await,
            Command::Blocked(command) => blocked::run(admin, command, output).await,
            Command::Retries(command) => retries::run(admin, command, output).await,
            Command::Scheduled(command) => scheduled::run(admin, command, output).await,
            Command::Replay(args) => history::replay(admin, &settings, args, output).await,
            Command::Purge(args) => history::purge(admin, &settings, args, output).await,
            Command::Wal(command) => Box::pin(wal::run(for_admin::capture_service(&settings)?, command, output)).await,
            Command::Adopt(args) => Box::pin(adopt::run(&settings, &args, output)).await,
            Command::Enqueue(args) => enqueue::run(admin, &args, output).await,
        }
    });
    // A write to a pipe without a reader cannot be cancelled, so do not wait for blocking tasks.
    runtime.shutdown_background();
    result
}
