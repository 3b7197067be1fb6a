//! The command line as a library.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory as _, FromArgMatches as _};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Headers, Payload, Publisher};
use serde::de::DeserializeOwned;

use super::args::Args;
use super::commands::generate;
use super::dispatch::dispatch;
use super::help;
use super::print::output::{Output, render_failure};
use super::print::program;
use crate::admin::failure::CommandError;
use crate::cli::brokers::{self, Transforms, custom};
use crate::cli::settings::InvalidInput;
use crate::cli::settings::table::Broker;
use crate::command_line::{self, STOCK_NAME};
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
    name: Option<&'static str>,
    version: Option<&'static str>,
    /// The built-in brokers, and an entry of the same kind for each registered publisher.
    brokers: Vec<Broker>,
    transforms: Transforms,
    /// Invalid registrations of publishers, which [`run`](Self::run) reports.
    registration_errors: Vec<InvalidInput>,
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
        Self {
            name: None,
            version: None,
            brokers: brokers::ALL.to_vec(),
            transforms: Transforms::default(),
            registration_errors: Vec::new(),
        }
    }

    /// Sets the name that help, hints and `--version` show. Default: the name of the executable.
    #[must_use]
    pub const fn with_name(mut self, name: &'static str) -> Self {
        self.name = Some(name);
        self
    }

    /// Sets the version that `--version` shows before the relay's, usually `env!("CARGO_PKG_VERSION")`.
    #[must_use]
    pub const fn with_version(mut self, version: &'static str) -> Self {
        self.version = Some(version);
        self
    }

    /// Registers a publisher for the table `[route.<name>]`, replacing any other with that name.
    ///
    /// The fields of `C`, a struct without `#[serde(flatten)]`, are the table's keys. Secrets are the fields of type
    /// [`Secret`](super::Secret), and text fields whose names end in `url`, `uri`, `dsn`, `password`, `passphrase`,
    /// `secret`, `token`, `credentials`, `authorization`, `api_key`, `access_key`, `private_key`, `secret_key`,
    /// `signing_key`, `encryption_key` or `nkey`.
    ///
    /// The commands `run` and `check` call `build` within a Tokio runtime, and again when a secret's file changes. It
    /// should not connect, so that the relay can start during an outage.
    #[must_use]
    pub fn publisher<C, P, E>(
        self,
        name: &'static str,
        build: impl Fn(C) -> Result<P, E> + Send + Sync + 'static,
    ) -> Self
    where
        C: DeserializeOwned + 'static,
        P: Publisher,
        E: Into<HandlerError>,
    {
        let build = move |config, _format| erase_types(build(config));
        self.register(name, custom::broker(name, custom::Formats::Plain, Box::new(build)))
    }

    /// Like [`publisher`](Self::publisher), for one that supports every message format. `build` also receives the
    /// route's `format`, whose [`render`](Format::render) gives an event's headers and body.
    #[must_use]
    pub fn publisher_with_format<C, P, E>(
        self,
        name: &'static str,
        build: impl Fn(C, Format) -> Result<P, E> + Send + Sync + 'static,
    ) -> Self
    where
        C: DeserializeOwned + 'static,
        P: Publisher,
        E: Into<HandlerError>,
    {
        let build = move |config, format| erase_types(build(config, format));
        self.register(name, custom::broker(name, custom::Formats::All, Box::new(build)))
    }

    fn register(mut self, name: &str, broker: Result<Broker, &'static str>) -> Self {
        self.brokers.retain(|broker| broker.name != name);

        match broker {
            Ok(broker) => self.brokers.push(broker),
            Err(error) => self.registration_errors.push(InvalidInput::new(format!("publisher {name:?}"), error)),
        }
        self
    }

    /// Applies a [`Transform`] to all destinations of a route, after any that were added before. The commands `run` and
    /// `check` fail if no route has this name.
    #[must_use]
    pub fn transform(
        mut self,
        route: impl Into<String>,
        change: impl Fn(&Envelope, &mut Payload, &mut Headers) -> Result<(), HandlerError> + Send + Sync + 'static,
    ) -> Self {
        // `wrap` is called for each publisher of the route, so they all share `change`.
        let change = Arc::new(change);
        let wrap = move |inner: Arc<dyn Publisher>| {
            let change = Arc::clone(&change);
            Transform::new(inner, move |event, payload, headers| change(event, payload, headers))
        };

        self.transforms.add(route.into(), Box::new(wrap));
        self
    }

    /// Runs the command in the process's arguments. It reads the environment, installs a logger on stderr and starts
    /// its own Tokio runtime, so call it from a `main` that is not async.
    ///
    /// Exit codes: 0 success, 1 failure, 2 invalid usage or configuration.
    pub fn run(self) -> ExitCode {
        // Help and hints take the binary's name from this process-wide value.
        let name = self.name.or_else(program::executable).unwrap_or(STOCK_NAME);
        command_line::set_name(name);

        let command = self.command(name);
        let parsed = command.clone().try_get_matches().and_then(|matches| Args::from_arg_matches(&matches));
        let args = match parsed {
            Ok(args) => args,
            Err(error) if is_usage_error(&error) && wants_json(std::env::args_os()) => {
                return report_failure(&usage_error(&error), Output::Json);
            }
            Err(error) => error.exit(),
        };

        let output = args.output;
        if !self.registration_errors.is_empty() {
            return report_failure(&CommandError::Config(self.registration_errors), output);
        }

        // The settings keep `'static` references to their brokers, which are needed until the process exits.
        match dispatch(args, command, self.brokers.leak(), self.transforms) {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => report_failure(&failure, output),
        }
    }

    /// Returns the definition of the command line, with this binary's name and version.
    fn command(&self, name: &'static str) -> clap::Command {
        let command = super::bulk::filter::describe_times(help::hide_unused_globals(Args::command()));
        let command = help::group_commands(program::with_program_name_in_help(command)).name(name);
        let Some(version) = self.version else { return command };

        // `--version` also shows the version of `outbox-relay` itself. clap takes the text as a `'static` string.
        let relay_version = generate::version();
        let long_version: &str = format!("{version}\n{STOCK_NAME}: {relay_version}").leak();
        command.version(version).long_version(long_version)
    }
}

/// Turns the result of a custom publisher's constructor into trait objects.
fn erase_types(built: Result<impl Publisher, impl Into<HandlerError>>) -> Result<Arc<dyn Publisher>, HandlerError> {
    match built {
        Ok(publisher) => Ok(Arc::new(publisher)),
        Err(error) => Err(error.into()),
    }
}

/// clap also returns `--help` and `--version` as errors. Only a real one goes to stderr.
fn is_usage_error(error: &clap::Error) -> bool {
    error.use_stderr()
}

/// Whether arguments that failed to parse request JSON output.
fn wants_json(arguments: impl Iterator<Item = OsString>) -> bool {
    let arguments: Vec<OsString> = arguments.collect();
    let as_two_words = arguments.windows(2).any(|pair| pair[0] == "--output" && pair[1] == "json");
    as_two_words || arguments.iter().any(|argument| argument == "--output=json")
}

fn usage_error(error: &clap::Error) -> CommandError {
    let text = error.to_string();
    CommandError::Usage(text.trim().trim_start_matches("error: ").to_owned())
}

/// Prints a failure on stderr, and returns its exit code.
fn report_failure(failure: &CommandError, output: Output) -> ExitCode {
    // If stderr is closed too, only the exit code reports the failure.
    let _ = std::io::stderr().write_all(render_failure(failure, output).as_bytes());
    ExitCode::from(failure.exit_code())
}
