//! The command line: parses arguments, calls the daemon or the admin service, and prints the result.
//!
//! See `outbox-relay --help` and `docs/reference/configuration.md`.

mod adopt;
mod all_outboxes;
mod args;
mod audit;
mod blocked;
mod change;
mod check;
mod dead_letters;
mod enqueue;
mod events;
mod filter;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod generate;
mod history;
mod inbox;
mod init;
mod list;
mod logging;
mod migrate;
mod outboxes;
mod output;
mod retries;
mod routes;
mod scheduled;
mod status;
mod wal;

use std::ffi::OsString;
use std::io::Write as _;
use std::num::NonZeroUsize;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory as _, Parser as _};

use self::args::{Args, Command, Invocation, Migrate};
use self::inbox::InboxCommand;
use self::output::{Output, render_failure};
use crate::admin::{AdminService, CaptureService, Limits, LocalConfig};
use crate::failure::Failure;
use crate::settings::{self, Inputs, Needs};

const NEEDS_OUTBOX: &str = "--outbox NAME is required with `[outboxes]`; `status` lists the names";

/// Runs the command-line interface. This is the binary's `main`.
///
/// Exit codes: 0 success, 1 failure, 2 invalid usage or configuration. Intended only for binaries, because it reads the
/// process's arguments and environment and installs a logger on stderr.
#[must_use]
pub fn main() -> ExitCode {
    let (output, done) = match Args::try_parse() {
        Ok(args) => (args.output, dispatch(args)),
        Err(error) if error.use_stderr() && wants_json(std::env::args_os()) => {
            let text = error.to_string();
            let text = text.trim().trim_start_matches("error: ").to_owned();
            (Output::Json, Err(Failure::Usage(text)))
        }
        Err(error) => error.exit(),
    };
    let Err(failure) = done else { return ExitCode::SUCCESS };
    // If stderr is closed too, only the exit code reports the failure.
    let _ = std::io::stderr().write_all(render_failure(&failure, output).as_bytes());
    ExitCode::from(failure.exit_code())
}

/// Whether arguments that failed to parse request JSON output.
fn wants_json(arguments: impl Iterator<Item = OsString>) -> bool {
    let arguments: Vec<OsString> = arguments.collect();
    let apart = arguments.windows(2).any(|pair| pair[0] == "--output" && pair[1] == "json");
    apart || arguments.iter().any(|argument| argument == "--output=json")
}

/// Returns the number of worker threads: one per two CPUs, unless `TOKIO_WORKER_THREADS` is set. Publishing an event
/// costs a third less CPU on one thread than on two that wake each other, and one thread handles about 50,000 events
/// per second.
fn workers() -> usize {
    let wanted = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|text| text.parse::<NonZeroUsize>().ok());
    let half = |processors: NonZeroUsize| processors.get().div_ceil(2);
    wanted.map_or_else(|| std::thread::available_parallelism().map_or(1, half), NonZeroUsize::get)
}

fn dispatch(args: Args) -> Result<(), Failure> {
    let command = match args.invocation {
        Invocation::Command(command) => *command,
        Invocation::Generate(artifact) => return generate::run(artifact, Args::command()),
        Invocation::Init { .. } if !args.set.is_empty() => {
            return Err(Failure::Usage("init does not accept --set; edit the file that it creates".to_owned()));
        }
        Invocation::Init { broker } => return init::init(&broker, args.config.as_deref(), args.output),
    };
    let needs = match &command {
        Command::Run | Command::Check { .. } => Needs { database: true, route: true },
        Command::Migrate(Migrate::Sql(_) | Migrate::Roles) => {
            Needs { database: args.outbox.is_some() || args.all_outboxes, route: false }
        }
        Command::Inbox(InboxCommand::Sql { .. }) => Needs { database: false, route: false },
        _ => Needs { database: true, route: false },
    };
    let inputs = Inputs { file: args.config, env: std::env::vars_os().collect(), flags: args.set };
    let hints = settings::near_miss::variables(&inputs.env, crate::brokers::ALL);
    let mut settings = settings::load(&inputs, needs, crate::brokers::ALL)
        .map_err(|problems| Failure::Config(problems.into_iter().chain(hints.iter().cloned()).collect()))?;
    logging::start(settings.log);
    for hint in hints {
        tracing::warn!("{hint}");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers()).enable_all().build();
    let runtime = runtime.map_err(|error| Failure::Failed(format!("cannot start the runtime: {error}")))?;
    let output = args.output;
    let local = Arc::new(LocalConfig::of(&settings));
    let result = runtime.block_on(async {
        match (&args.outbox, &command) {
            (Some(_), Command::Run | Command::Console) => {
                return Err(Failure::Usage("--outbox: `run` and `console` always serve all outboxes".to_owned()));
            }
            (Some(name), _) => outboxes::select(&mut settings, name).await?,
            (None, _) => {}
        }
        let admin = AdminService::new(settings.database.pg.clone(), Limits::CLI, local);
        let is_many = settings.outboxes.is_some();
        match command {
            command if args.all_outboxes => Box::pin(all_outboxes::run(&settings, command, output)).await,
            Command::Run => crate::daemon::run(settings).await,
            Command::Console => crate::daemon::console::run(&settings).await,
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
            Command::Status if is_many => outboxes::status(&settings, output).await,
            Command::Status => status::run(admin, &settings, output).await,
            Command::Inbox(command) => inbox::run(&settings, command, output).await,
            _ if is_many => Err(Failure::Usage(NEEDS_OUTBOX.to_owned())),
            Command::Migrate(Migrate::Sql(script)) => migrate::sql(&settings, &script, output),
            Command::Migrate(Migrate::Roles) => migrate::roles(&settings, output),
            Command::Events(command) => events::run(admin, command, output).await,
            Command::Routes(command) => routes::run(admin, command, output).await,
            Command::Audit(command) => audit::run(admin, command, output).await,
            Command::DeadLetters(command) => dead_letters::run(admin, command, output).await,
            Command::Blocked(command) => blocked::run(admin, command, output).await,
            Command::Retries(command) => retries::run(admin, command, output).await,
            Command::Scheduled(command) => scheduled::run(admin, command, output).await,
            Command::Replay(args) => history::replay(admin, args, output).await,
            Command::Purge(args) => history::purge(admin, &settings, args, output).await,
            Command::Wal(command) => Box::pin(wal::run(CaptureService::new(&settings)?, command, output)).await,
            Command::Adopt(args) => Box::pin(adopt::run(&settings, &args, output)).await,
            Command::Enqueue(args) => enqueue::run(admin, &args, output).await,
        }
    });
    // A write to a pipe without a reader cannot be cancelled, so do not wait for blocking tasks.
    runtime.shutdown_background();
    result
}
