//! Temporary directories, and the watchdog that cleans them up together with their servers.

use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use super::identity::Identity;
use super::wait::reap;
use crate::{Result, ServiceError};

/// Creates a uniquely named directory in the system's temporary directory.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn private_dir(prefix: &str) -> Result<PathBuf> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let nanos =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |since| since.subsec_nanos());
    let path = std::env::temp_dir().join(format!("{prefix}-{}-{number}-{nanos:x}", std::process::id()));
    let made = fs::DirBuilder::new().create(&path);
    made.map_err(|error| ServiceError::with_context(&format!("can't create {}", path.display()), error))?;
    Ok(path)
}

/// A watchdog that kills servers and removes their directory, even if the process that started them is killed.
///
/// The watchdog is a shell that reads from a pipe. When this process exits for any reason, the shell reads end-of-file,
/// kills the registered processes unless their PIDs have been reused, and removes the directory.
#[derive(Debug)]
pub struct Guard {
    shell: Child,
    dir: PathBuf,
}

/// Reads `pid start-time signal` lines until `end` or end-of-file. Then signals each process whose start time still
/// matches, kills it if it has not exited after a minute, and removes `$1`.
const GUARD_SCRIPT: &str = r#"
trap '' HUP INT TERM
set -f
state() {
  case $started in
    *_*)
      set -- $(LC_ALL=C TZ=UTC0 ps -ww -o stat= -o lstart= -p "$pid")
      found=$2_$3_$4_$5_$6 ;;
    *)
      read -r stat < "/proc/$pid/stat" || return 1
      set -- ${stat##*) }
      found=${20} ;;
  esac
  [ "$found" = "$started" ] && state=${1%"${1#?}"}
}
all=''
while read -r pid started signal; do
  [ "$pid" = release ] && exit 0
  [ "$pid" = end ] && break
  all="$all $pid,$signal,$started"
done
for one in $all; do
  pid=${one%%,*}; started=${one##*,}; signal=${one#*,}; signal=${signal%,*}
  if [ "$signal" != KILL ] && state; then
    kill "-$signal" "$pid"; kill -CONT "$pid"
    polls=0
    while state && [ "$state" != Z ] && [ $polls -lt 3000 ]; do polls=$((polls+1)); sleep 0.02; done
  fi
  state && kill -KILL "$pid"
done
polls=0
while ! rm -rf "$1" 2>/dev/null && [ $polls -lt 20 ]; do polls=$((polls+1)); sleep 0.1; done
"#;

impl Guard {
    /// Starts a watchdog for the servers that use `dir`.
    ///
    /// # Errors
    /// Fails if `sh` cannot be started.
    pub fn new(dir: &Path) -> Result<Self> {
        let shell = Command::new("sh")
            .args(["-c", GUARD_SCRIPT, "outbox-guard"])
            .arg(dir)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|error| ServiceError::with_context("can't start the watchdog (`sh`)", error))?;
        Ok(Self { shell, dir: dir.to_owned() })
    }

    /// Registers a process for the watchdog to kill.
    ///
    /// # Errors
    /// Fails if the watchdog has exited.
    pub fn watch(&mut self, process: &Identity) -> Result<()> {
        self.watch_with_signal(process, "KILL")
    }

    /// Like [`Self::watch`], but the process first gets `signal` and time to exit.
    pub(crate) fn watch_with_signal(&mut self, process: &Identity, signal: &str) -> Result<()> {
        self.write(&format!("{} {} {signal}\n", process.pid, process.started))
    }

    /// Stops the watchdog without cleaning up, so that the servers outlive this process.
    ///
    /// # Errors
    /// Fails if the watchdog has exited.
    pub fn release(mut self) -> Result<()> {
        self.write("release 0\n")
    }

    fn write(&mut self, line: &str) -> Result<()> {
        let exited = || ServiceError::new(format!("the watchdog for {} has exited", self.dir.display()));
        let pipe = self.shell.stdin.as_mut().ok_or_else(exited)?;
        pipe.write_all(line.as_bytes()).map_err(|error| ServiceError::with_context("the watchdog has exited", error))
    }
}

impl Drop for Guard {
    /// Closes the pipe and waits for the watchdog to kill the servers and remove the directory.
    fn drop(&mut self) {
        // macOS cannot create a pipe with close-on-exec atomically, so another thread's child may hold this one open.
        // The write fails only if the watchdog has already exited.
        let _ = self.write("end\n");
        drop(self.shell.stdin.take());
        if let Err(error) = reap(&mut self.shell) {
            eprintln!("can't wait for the watchdog for {}: {error}", self.dir.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guard_kills_only_watched_processes() {
        let dir = private_dir("outbox-guard-test").unwrap();
        let mut watched = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let mut other = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let mut guard = Guard::new(&dir).unwrap();
        guard.watch(&Identity::of(watched.id()).unwrap()).unwrap();
        guard.watch(&Identity { pid: other.id(), started: "1".to_owned() }).unwrap();
        drop(guard);
        assert!(!watched.wait().unwrap().success());
        assert!(Identity::of(other.id()).is_some());
        assert!(!dir.exists());
        other.kill().unwrap();
        other.wait().unwrap();
    }

    #[test]
    fn released_guard_does_not_delete_the_server_directory() {
        let dir = private_dir("outbox-guard-test").unwrap();
        Guard::new(&dir).unwrap().release().unwrap();
        assert!(dir.exists());
        fs::remove_dir(&dir).unwrap();
    }
}
