//! Configures, starts, kills and stops the relay process.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use outbox_examples::consumer::{Arrivals, Failure, read_lines};
use outbox_testkit::services::process::{Guard, HANG_GUARD, Identity, private_dir};
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;

use crate::broker::BrokerKind;

/// The relay's in-flight limit, which bounds the duplicates after a kill.
pub(crate) const WINDOW: usize = 2000;

/// How much of the relay's log is shown on failure.
const LOG_LINES: usize = 20;

const CONFIG_FILE: &str = "outbox.toml";

const CAPTURE: &str = r#"
[capture]
slot = "demo"

[[capture.table]]
name = "public.outboxevent"
"#;

/// A relay that may be running. Dropping it kills the process and removes its directory.
pub(crate) struct Relay {
    running: Option<Running>,
    launch: Launch,
    arrivals: Arrivals,
    dir: PathBuf,
    // Stops the relay even if the demo is killed.
    guard: Guard,
}

struct Running {
    child: Child,
    reader: Option<JoinHandle<std::io::Result<()>>>,
}

/// The broker and its route settings.
pub(crate) struct Target {
    pub(crate) broker: BrokerKind,
    pub(crate) settings: Vec<(&'static str, String)>,
}

/// The relay program to run.
struct Launch {
    program: PathBuf,
    arguments: Vec<String>,
    reads_stdout: bool,
}

impl Relay {
    /// Writes the configuration and migrates the database. Starts nothing yet.
    pub(crate) async fn prepare(
        database: &str,
        target: &Target,
        custom: bool,
        kills: usize,
        arrivals: Arrivals,
    ) -> Result<Self, Failure> {
        let mut relay = Self::with_config(&configuration(database, target, kills)?, arrivals).await?;
        let launch = &mut relay.launch;
        launch.reads_stdout = target.broker == BrokerKind::Stdout;
        if custom {
            launch.program = sibling_binary("custom-relay")?;
            launch.arguments = vec![database.to_owned(), target.broker.url(&target.settings)];
        }
        Ok(relay)
    }

    /// Like [`Self::prepare`], with a complete configuration file.
    pub(crate) async fn with_config(toml: &str, arrivals: Arrivals) -> Result<Self, Failure> {
        let dir = private_dir("outbox-demo")?;
        let guard = Guard::new(&dir)?;
        let config = dir.join(CONFIG_FILE);
        // The file may contain passwords.
        let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&config)?;
        file.write_all(toml.as_bytes())?;
        call(&config, &["migrate", "up"]).await?;
        let config = config.display().to_string();
        let arguments = ["run", "--config", &config].map(str::to_owned).to_vec();
        let launch = Launch { program: outbox_relay()?, arguments, reads_stdout: false };
        Ok(Self { running: None, launch, arrivals, dir, guard })
    }

    /// Configures capture of `public.outboxevent`, and creates the publication and the slot.
    pub(crate) async fn enable_capture(&self, conn: &mut PgConnection) -> Result<(), Failure> {
        let config = self.dir.join(CONFIG_FILE);
        std::fs::OpenOptions::new().append(true).open(&config)?.write_all(CAPTURE.as_bytes())?;
        sqlx::raw_sql(AssertSqlSafe(call(&config, &["wal", "sql"]).await?)).execute(conn).await?;
        call(&config, &["wal", "init"]).await.map(drop)
    }

    /// Runs an operator's command, and returns its standard output.
    pub(crate) async fn call(&self, arguments: &[&str]) -> Result<String, Failure> {
        call(&self.dir.join(CONFIG_FILE), arguments).await
    }

    /// Starts the process.
    pub(crate) fn start(&mut self) -> Result<(), Failure> {
        let Launch { program, arguments, reads_stdout } = &self.launch;
        let log = std::fs::OpenOptions::new().create(true).append(true).open(self.log())?;
        let mut child = Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(if *reads_stdout { Stdio::piped() } else { Stdio::null() })
            .stderr(log)
            // A separate process group keeps Ctrl-C from reaching the relay; the demo receives it and stops the relay.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("{} can't be started: {error}", program.display()))?;
        if let Some(identity) = child.id().and_then(Identity::of) {
            self.guard.watch(&identity)?;
        }
        let reader = child.stdout.take().map(|output| tokio::spawn(read_lines(output, self.arrivals.clone())));
        self.running = Some(Running { child, reader });
        Ok(())
    }

    /// Fails if the process has exited unexpectedly.
    pub(crate) fn ensure_running(&mut self) -> Result<(), Failure> {
        let Some(running) = &mut self.running else { return Err("the relay was not started".into()) };
        match running.child.try_wait()? {
            None => Ok(()),
            Some(status) => Err(format!("the relay ended by itself ({status})").into()),
        }
    }

    /// Sends SIGKILL and waits until all output has been read.
    pub(crate) async fn kill(&mut self) -> Result<(), Failure> {
        let Some(mut running) = self.running.take() else { return Ok(()) };
        running.child.kill().await?;
        read_to_end(running).await
    }

    /// Shuts the relay down gracefully and waits for it to exit.
    pub(crate) async fn stop(&mut self) -> Result<(), Failure> {
        let Some(mut running) = self.running.take() else { return Ok(()) };
        if let Some(identity) = running.child.id().and_then(Identity::of) {
            identity.signal("TERM")?;
        }
        let ended = tokio::time::timeout(HANG_GUARD, running.child.wait()).await;
        let status = ended.map_err(|_| format!("the relay did not stop within {HANG_GUARD:?}"))??;
        if !status.success() {
            return Err(format!("the relay did not stop cleanly ({status})").into());
        }
        read_to_end(running).await
    }

    /// The tail of the relay's log.
    pub(crate) fn log_tail(&self) -> String {
        let text = std::fs::read(self.log()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }

    fn log(&self) -> PathBuf {
        self.dir.join("relay.log")
    }
}

/// Runs a command of `outbox-relay` and returns its standard output.
async fn call(config: &Path, arguments: &[&str]) -> Result<String, Failure> {
    let output = Command::new(outbox_relay()?).args(arguments).arg("--config").arg(config).output().await?;
    if !output.status.success() {
        return Err(format!("`{}` failed: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

async fn read_to_end(running: Running) -> Result<(), Failure> {
    if let Some(reader) = running.reader {
        reader.await??;
    }
    Ok(())
}

fn configuration(database: &str, target: &Target, kills: usize) -> Result<String, Failure> {
    // A JSON string literal is also a valid TOML string.
    let quoted = |text: &str| serde_json::to_string(text);
    let mut table = format!("[route.{}]\n", target.broker.name());
    for (key, value) in &target.settings {
        table.push_str(&format!("{key} = {}\n", quoted(value)?));
    }

    // A short lease speeds up takeover after a kill. Without kills no duplicate is allowed, so the lease must outlast a
    // stall of the machine.
    let lease = if kills > 0 { "3s" } else { "60s" };

    // The full sweep is disabled because it would mask events that normal reads missed.
    Ok(format!(
        "[database]\nurl = {}\n\n\
         [relay]\nname = \"demo\"\nwindow = {WINDOW}\nlease = \"{lease}\"\nfull_sweep_interval = \"1h\"\n\
         retry_initial = \"10ms\"\nretry_max = \"100ms\"\n\n\
         [admin]\nlisten = \"off\"\n\n\
         [[route]]\nname = \"orders\"\n\n{table}",
        quoted(database)?
    ))
}

/// The relay binary: `OUTBOX_RELAY_BIN`, or the one in this executable's directory.
fn outbox_relay() -> Result<PathBuf, Failure> {
    match std::env::var_os("OUTBOX_RELAY_BIN") {
        Some(path) => Ok(path.into()),
        None => sibling_binary("outbox-relay"),
    }
}

fn sibling_binary(name: &str) -> Result<PathBuf, Failure> {
    let own = std::env::current_exe()?;
    let path = own.parent().unwrap_or(Path::new(".")).join(name);
    if path.is_file() {
        return Ok(path);
    }
    let hint = "cargo build -p outbox-relay -p outbox-examples --bins --all-features";
    Err(format!("{} is not there: build it with `{hint}`, or run `cargo xtask demo`", path.display()).into())
}
