//! The command line as a library.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser as _;
use outbox_core::{Envelope, Headers, Payload, Publisher};
use serde::de::DeserializeOwned;

use super::args::Args;
use super::dispatch::dispatch;
use super::output::{Output, render_failure};
use crate::admin::failure::CommandError;
use crate::cli::brokers::{self, Transforms, custom};
use crate::cli::settings::InvalidInput;
use crate::cli::settings::table::Broker;
use crate::{HandlerError, Transform};

/// Builds a relay binary that has every command of `outbox-relay`, and your own publishers and transforms.
///
/// ```no_run
/// use outbox_relay::cli::{Cli, Secret};
/// # type Journal = outbox_relay::StdoutPublisher;
/// # fn open_journal(_: JournalConfig) -> std::io::Result<Journal> { Journal::new() }
///
/// /// The keys of `[route.journal]`.
/// #[derive(serde::Deserialize)]
/// struct JournalConfig {
///     path: std::path::PathBuf,
///     signing_key: Option<Secret>,
/// }
///
/// fn main() -> std::process::ExitCode {
///     Cli::new().publisher("journal", open_journal).run()
/// }
/// ```
#[derive(Debug)]
pub struct Cli {
    brokers: Vec<Broker>,
    transforms: Transforms,
    mistakes: Vec<InvalidInput>,
}

impl Default for Cli {
    fn default() -> Self {
        Self::new()
    }
}

impl Cli {
    /// Starts with the brokers whose features are enabled.
    #[must_use]
    pub fn new() -> Self {
        Self { brokers: brokers::ALL.to_vec(), transforms: Transforms::default(), mistakes: Vec::new() }
    }

    /// Registers a publisher for the table `[route.<name>]`, replacing any other with that name.
    ///
    /// The fields of `C`, a struct without `#[serde(flatten)]`, are the table's keys. Secrets are the fields of type
    /// [`Secret`](super::Secret), and text fields whose names end in a word such as `url`, `password` or `token`.
    ///
    /// `run` and `check` call `build` within a Tokio runtime, and again when a secret's file changes. It should not
    /// connect, so that the relay can start during an outage.
    #[must_use]
    pub fn publisher<C, P, E>(
        mut self,
        name: &'static str,
        build: impl Fn(C) -> Result<P, E> + Send + Sync + 'static,
    ) -> Self
    where
        C: DeserializeOwned + 'static,
        P: Publisher,
        E: Into<HandlerError>,
    {
        self.brokers.retain(|broker| broker.name != name);
        match custom::broker(name, Box::new(move |config| Ok(Arc::new(build(config).map_err(Into::into)?)))) {
            Ok(broker) => self.brokers.push(broker),
            Err(mistake) => self.mistakes.push(InvalidInput::new(format!("publisher {name:?}"), mistake)),
        }
        self
    }

    /// Applies a [`Transform`] to all destinations of a route, after any that were added before. `run` and `check` fail
    /// if no route has this name.
    #[must_use]
    pub fn transform(
        mut self,
        route: impl Into<String>,
        change: impl Fn(&Envelope, &mut Payload, &mut Headers) -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> Self {
        self.transforms.add(route.into(), Box::new(|inner| Transform::new(inner, change)));
        self
    }

    /// Runs the command in the process's arguments. It reads the environment, installs a logger on stderr and starts its
    /// own Tokio runtime, so call it from a `main` that is not async.
    ///
    /// Exit codes: 0 success, 1 failure, 2 invalid usage or configuration.
    #[must_use]
    pub fn run(self) -> ExitCode {
        let (output, done) = match Args::try_parse() {
            Ok(args) if !self.mistakes.is_empty() => (args.output, Err(CommandError::Config(self.mistakes))),
            Ok(args) => (args.output, dispatch(args, self.brokers.leak(), self.transforms)),
            Err(error) if error.use_stderr() && wants_json(std::env::args_os()) => {
                let text = error.to_string();
                let text = text.trim().trim_start_matches("error: ").to_owned();
                (Output::Json, Err(CommandError::Usage(text)))
            }
            Err(error) => error.exit(),
        };
        let Err(failure) = done else { return ExitCode::SUCCESS };
        // If stderr is closed too, only the exit code reports the failure.
        let _ = std::io::stderr().write_all(render_failure(&failure, output).as_bytes());
        ExitCode::from(failure.exit_code())
    }
}

/// Whether arguments that failed to parse request JSON output.
fn wants_json(arguments: impl Iterator<Item = OsString>) -> bool {
    let arguments: Vec<OsString> = arguments.collect();
    let apart = arguments.windows(2).any(|pair| pair[0] == "--output" && pair[1] == "json");
    apart || arguments.iter().any(|argument| argument == "--output=json")
}
