//! SIGTERM, SIGINT and SIGHUP: the first starts a graceful shutdown, the second exits immediately.
//!
//! An ignored SIGHUP, as under `nohup`, stays ignored. Only Linux shows whether it is ignored, so on macOS it is left
//! alone, and kills the process.

use std::io;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::admin::failure::{CommandError, EXIT_FAILED, with_causes};

/// Further signals within this time of the first are ignored, because the `timeout` command signals both the process
/// and its process group.
const DEBOUNCE: Duration = Duration::from_millis(500);

/// Returns a token that the first signal cancels.
#[cfg(unix)]
pub(super) fn shutdown_token() -> Result<CancellationToken, CommandError> {
    let shutdown = CancellationToken::new();
    watch(shutdown.clone())
        .map_err(|error| CommandError::Failed(format!("cannot install signal handlers: {}", with_causes(&error))))?;
    Ok(shutdown)
}

/// Cancels `shutdown` on the first signal. The handlers are installed before this function returns.
fn watch(shutdown: CancellationToken) -> io::Result<()> {
    let mut signals = Signals::new()?;

    tokio::spawn(async move {
        let name = signals.next().await;
        tracing::info!(
            signal = name,
            "shutting down; waiting for broker acknowledgements (signal again to exit immediately)"
        );
        shutdown.cancel();

        let name = after_debounce(&mut signals).await;
        tracing::warn!(signal = name, "exiting immediately; unconfirmed events may be published again on the next run");
        std::process::exit(i32::from(EXIT_FAILED));
    });
    Ok(())
}

/// Ignores signals for [`DEBOUNCE`], and then waits for the next one.
async fn after_debounce(signals: &mut Signals) -> &'static str {
    let ignore_until = tokio::time::Instant::now() + DEBOUNCE;
    while tokio::time::timeout_at(ignore_until, signals.next()).await.is_ok() {}

    signals.next().await
}

#[cfg(unix)]
struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    /// SIGHUP can start a shutdown but never forces an exit, because both the terminal and its shell may send it.
    hangup: Option<tokio::signal::unix::Signal>,
}

#[cfg(unix)]
impl Signals {
    fn new() -> io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};

        let hangup = if is_sighup_fatal() { Some(signal(SignalKind::hangup())?) } else { None };
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt, hangup })
    }

    /// Waits for a signal, and returns its name. Only the first call listens for SIGHUP.
    async fn next(&mut self) -> &'static str {
        let hangup = self.hangup.take();
        let closed = async {
            match hangup {
                Some(mut hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            _ = closed => "SIGHUP",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Whether SIGHUP would end the process. Under `nohup` the signal is ignored, and installing a handler would undo that.
/// Always false outside Linux.
#[cfg(unix)]
fn is_sighup_fatal() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let Some(mask) = status.lines().find_map(|line| line.strip_prefix("SigIgn:")) else { return false };

    // The mask has a bit for each ignored signal. The lowest is SIGHUP.
    u64::from_str_radix(mask.trim(), 16).is_ok_and(|ignored| ignored & 1 == 0)
}

#[cfg(not(unix))]
struct Signals;

#[cfg(not(unix))]
impl Signals {
    fn new() -> io::Result<Self> {
        Ok(Self)
    }

    async fn next(&mut self) -> &'static str {
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
        "Ctrl-C"
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::{DEBOUNCE, Signals, after_debounce};

    #[tokio::test(start_paused = true)]
    async fn immediately_repeated_signal_does_not_force_an_exit() {
        let (mut signals, mut witness) = (Signals::new().unwrap(), Signals::new().unwrap());
        let mut raise = async || {
            std::process::Command::new("sh").args(["-c", "kill -TERM $PPID"]).status().unwrap();
            witness.next().await
        };
        raise().await;
        let mut forced = Box::pin(after_debounce(&mut signals));
        assert!(tokio::time::timeout(2 * DEBOUNCE, &mut forced).await.is_err());
        raise().await;
        assert_eq!(forced.now_or_never(), Some("SIGTERM"));
    }
}
