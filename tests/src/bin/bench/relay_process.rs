//! The relay's process, and what Linux tells of it and of others.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use outbox_services::process::{Guard, Identity, free_port, private_dir, run, wait_until};
use tokio::task::block_in_place;

use crate::Outcome;
use crate::machine::micros_of_tree;
use crate::report::{Figures, Measure};

/// A start or a stop takes far less, also on a busy machine.
const PATIENCE: Duration = Duration::from_secs(30);

/// What the relay logs once a commit wakes it.
const LISTENS: &str = "listening for commit notifications";

#[derive(Debug)]
pub(crate) struct RelayProcess {
    child: Child,
    identity: Identity,
    /// The loopback port of its admin listener.
    pub(crate) port: u16,
    log: PathBuf,
    // Ends the process when we end in any way, and removes its directory.
    _guard: Guard,
}

impl RelayProcess {
    /// Starts the binary beside this one with its default settings, but for the port of its probes, and waits until it
    /// listens for commits.
    pub(crate) fn start(database: &str, route: &[(&str, String)]) -> Outcome<Self> {
        let relay = Self::spawn(database, "", |command| {
            command
                .envs(route.iter().map(|(key, value)| (format!("OUTBOX__ROUTE__0__{key}"), value)))
                .stdout(Stdio::null())
        })?;
        let listens = || relay.log().contains(LISTENS);
        block_in_place(|| wait_until(PATIENCE, || listens() || !relay.identity.is_alive()));
        if !listens() {
            return Err(format!("the relay does not listen for commits:\n{}", relay.log()).into());
        }
        Ok(relay)
    }

    /// Starts the binary with a TOML configuration, and immediately returns its standard output.
    pub(crate) fn start_piped(database: &str, config: &str) -> Outcome<(Self, ChildStdout)> {
        let mut relay = Self::spawn(database, config, |command| command.stdout(Stdio::piped()))?;
        let output = relay.child.stdout.take().ok_or("the relay has no output pipe")?;
        Ok((relay, output))
    }

    /// Starts the binary with a TOML configuration, without waiting for it.
    pub(crate) fn start_with_config(database: &str, config: &str) -> Outcome<Self> {
        Self::spawn(database, config, |command| command.stdout(Stdio::null()))
    }

    fn spawn(database: &str, config: &str, adjust: impl FnOnce(&mut Command) -> &mut Command) -> Outcome<Self> {
        let dir = private_dir("outbox-bench")?;
        let mut guard = Guard::new(&dir)?;
        let (log, port) = (dir.join("log"), free_port()?);
        let mut command = command(&dir, database, config)?;
        command.env("OUTBOX__ADMIN__LISTEN", format!("127.0.0.1:{port}"));
        adjust(&mut command).arg("run").stderr(File::create(&log)?);
        let child = command.spawn().map_err(|error| format!("{}: {error}", command.get_program().display()))?;
        let identity = Identity::of(child.id()).ok_or("the relay ended at once")?;
        guard.watch(&identity)?;
        Ok(Self { child, identity, port, log, _guard: guard })
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity.clone()
    }

    /// The memory that it holds.
    pub(crate) fn resident_megabytes(&self) -> Outcome<f64> {
        megabytes(&self.identity, "VmRSS:")
    }

    /// The same without the pages of files, its own binary's above all: the system takes those back as it likes.
    pub(crate) fn private_megabytes(&self) -> Outcome<f64> {
        megabytes(&self.identity, "RssAnon:")
    }

    /// The most memory that it has held.
    pub(crate) fn peak_megabytes(&self) -> Outcome<f64> {
        peak_megabytes(&self.identity)
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) fn kill(mut self) -> Outcome {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Asks it to stop in order, and waits for that.
    pub(crate) fn stop(mut self) -> Outcome {
        self.identity.signal("TERM")?;
        let mut ended = None;
        block_in_place(|| {
            wait_until(PATIENCE, || {
                ended = self.child.try_wait().ok().flatten();
                ended.is_some()
            })
        });
        match ended {
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(format!("the relay ended with {status}").into()),
            None => Err(format!("the relay did not end within {PATIENCE:?}").into()),
        }
    }
}

/// Runs a subcommand with a TOML configuration and returns its standard output.
pub(crate) fn call(database: &str, config: &str, arguments: &[&str]) -> Outcome<String> {
    let dir = tempfile::tempdir()?;
    Ok(String::from_utf8(run(command(dir.path(), database, config)?.args(arguments))?.stdout)?)
}

fn command(dir: &Path, database: &str, config: &str) -> Outcome<Command> {
    fs::write(dir.join("outbox.toml"), config)?;
    let mut command = Command::new(std::env::current_exe()?.with_file_name("outbox-relay"));
    command.current_dir(dir).env_clear().stdin(Stdio::null());
    command.env("OUTBOX__DATABASE__URL", database);
    Ok(command)
}

/// The peak resident memory of any process.
pub(crate) fn peak_megabytes(process: &Identity) -> Outcome<f64> {
    megabytes(process, "VmHWM:")
}

fn megabytes(process: &Identity, name: &str) -> Outcome<f64> {
    let status = fs::read_to_string(PathBuf::from(format!("/proc/{}/status", process.pid)))?;
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB"));
    let kilobytes: f64 = value.ok_or("the process has ended")?.parse()?;
    Ok(kilobytes * 1024.0 / 1e6)
}

/// Processor time of several processes with their children, as shares of one core.
#[derive(Debug)]
pub(crate) struct Shares {
    begun: Instant,
    processes: Vec<(Measure, u32, u64)>,
}

impl Shares {
    pub(crate) fn begin(processes: impl IntoIterator<Item = (Measure, Option<Identity>)>) -> Self {
        let begun = |(measure, identity): (Measure, Option<Identity>)| {
            let pid = identity?.pid;
            Some((measure, pid, micros_of_tree(pid)))
        };
        Self { begun: Instant::now(), processes: processes.into_iter().filter_map(begun).collect() }
    }

    /// In percent.
    // Microseconds are far below 2^53, so exact.
    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn end(self) -> Figures {
        let took = self.begun.elapsed().as_micros() as f64;
        let share = |(measure, pid, since)| (measure, micros_of_tree(pid).saturating_sub(since) as f64 / took * 100.0);
        self.processes.into_iter().map(share).collect()
    }
}
