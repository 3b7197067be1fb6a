//! The command line: `outbox-relay run`, `migrate`, `check`, `status`, `dead-letters`, `blocked`, `retries`, `scheduled`,
//! `replay`, `purge`, `enqueue` and `completions`.
//!
//! The only place that reads the environment, files and standard input. `outbox-relay --help` and
//! `docs/configuration.md` tell how it is used.

pub(crate) mod args;
pub(crate) mod blocked;
mod check;
pub(crate) mod database;
pub(crate) mod dead_letters;
mod enqueue;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod logging;
mod migrate;
pub(crate) mod output;
mod purge;
pub(crate) mod replay;
pub(crate) mod retries;
pub(crate) mod scheduled;
pub(crate) mod selection;
mod shipped;
pub(crate) mod status;

use std::ffi::OsString;
use std::io::Write as _;
use std::num::NonZeroUsize;
use std::process::ExitCode;

use clap::Parser as _;

use self::args::{Args, Asked, Command, Migrate, Output};
use crate::failure::Failure;
use crate::settings::{self, Inputs, Needs};

/// Runs the command line of this process: the whole of `main`.
///
/// Exit codes: 0 done, 1 failed, 2 bad usage or configuration. It reads the process's arguments and environment and
/// installs a logger on stderr, so it is for binaries only.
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
    // Where stderr is closed too, the exit code has to say it.
    let _ = std::io::stderr().write_all(failure.render(output).as_bytes());
    ExitCode::from(failure.exit_code())
}

/// Whether arguments that can't be read as a whole ask for JSON: a program can't read the text for people.
fn wants_json(arguments: impl Iterator<Item = OsString>) -> bool {
    let arguments: Vec<OsString> = arguments.collect();
    let apart = arguments.windows(2).any(|pair| pair[0] == "--output" && pair[1] == "json");
    apart || arguments.iter().any(|argument| argument == "--output=json")
}

/// Threads that do the relay's work: one for every two processors, unless `TOKIO_WORKER_THREADS` says how many. An event that
/// comes alone goes from task to task, which costs a third less processor time on one thread than between two that wake each
/// other; and one carries some 50 000 events a second.
fn workers() -> usize {
    let wanted = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|text| text.parse::<NonZeroUsize>().ok());
    let half = |processors: NonZeroUsize| processors.get().div_ceil(2);
    wanted.map_or_else(|| std::thread::available_parallelism().map_or(1, half), NonZeroUsize::get)
}

fn dispatch(args: Args) -> Result<(), Failure> {
    let command = match args.asked {
        Asked::Command(command) => command,
        Asked::Shipped(shipped) => return shipped::make(shipped),
    };
    let needs = match &command {
        Command::Run | Command::Check { .. } => Needs { database: true, route: true },
        Command::Migrate(Migrate::Sql { .. } | Migrate::Roles) => Needs { database: false, route: false },
        Command::Migrate(_)
        | Command::Status
        | Command::DeadLetters(_)
        | Command::Blocked(_)
        | Command::Retries(_)
        | Command::Scheduled(_)
        | Command::Replay(_)
        | Command::Purge(_)
        | Command::Enqueue(_) => Needs { database: true, route: false },
    };
    let inputs = Inputs { file: args.config, env: std::env::vars_os().collect(), flags: args.set };
    let settings = settings::load(&inputs, needs).map_err(Failure::Config)?;
    logging::start(settings.log);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers()).enable_all().build();
    let runtime = runtime.map_err(|error| Failure::Failed(format!("the runtime can't be started: {error}")))?;
    let output = args.output;
    let result = runtime.block_on(async {
        match command {
            Command::Run => crate::daemon::run(settings).await,
            Command::Migrate(Migrate::Up { doorbell, no_doorbell }) => {
                let wanted = (doorbell || no_doorbell).then_some(doorbell);
                migrate::up(&settings, wanted, output).await
            }
            Command::Migrate(Migrate::Status) => migrate::status(&settings, output).await,
            Command::Migrate(Migrate::Sql { from, no_doorbell }) => migrate::sql(&settings, from, no_doorbell, output),
            Command::Migrate(Migrate::Roles) => migrate::roles(&settings, output),
            Command::Check { connect, show } => check::check(&settings, connect, show, output).await,
            Command::Status => status::status(&settings, output).await,
            Command::DeadLetters(command) => dead_letters::dead_letters(&settings, &command, output).await,
            Command::Blocked(command) => blocked::blocked(&settings, &command, output).await,
            Command::Retries(command) => retries::retries(&settings, &command, output).await,
            Command::Scheduled(command) => scheduled::scheduled(&settings, &command, output).await,
            Command::Replay(args) => replay::replay(&settings, &args, output).await,
            Command::Purge(args) => purge::purge(&settings, &args, output).await,
            Command::Enqueue(args) => enqueue::enqueue(&settings, &args, output).await,
        }
    });
    // A write to a pipe that nobody reads can't be cancelled; the process must not wait for it.
    runtime.shutdown_background();
    result
}
