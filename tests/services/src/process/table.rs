//! Reads the operating system's process table.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use super::command::run_within;
use super::wait::HANG_GUARD;

/// If set, Linux uses `ps` as other systems do, so that a whole test run can exercise it.
const PS_VARIABLE: &str = "OUTBOX_TEST_USE_PS";

/// A source of process states and start times. The watchdog's script must format start times in the same way.
#[derive(Debug, Clone, Copy)]
pub(super) enum Table {
    /// Linux's `/proc`. Start times are clock ticks since boot.
    Proc,
    /// The `ps` program. Start times are in UTC, such as `Sun_Mar_1_09:30:00_2026`.
    Ps,
}

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    state: char,
    started: String,
}

impl Table {
    /// Linux avoids `ps`: containers often lack it, and its start times move when the system clock is set. macOS
    /// records the start time once.
    pub(super) fn preferred() -> Self {
        if cfg!(target_os = "linux") && std::env::var_os(PS_VARIABLE).is_none() { Self::Proc } else { Self::Ps }
    }

    /// The table that reported this start time.
    pub(super) fn source_of(started: &str) -> Self {
        if started.contains('_') { Self::Ps } else { Self::Proc }
    }

    /// Returns `None` if the PID is unused or belongs to a zombie.
    pub(super) fn start_time(self, pid: u32) -> Option<String> {
        let entry = match self {
            Self::Proc => read_stat(format!("/proc/{pid}").as_ref()),
            Self::Ps => ps(pid, &[]).pop(),
        };
        entry.filter(|entry| !matches!(entry.state, 'Z' | 'X')).map(|entry| entry.started)
    }

    /// Whether every thread has stopped. Linux stops threads one by one; macOS suspends the whole process.
    pub(super) fn is_suspended(self, pid: u32) -> bool {
        let threads = match self {
            Self::Proc => {
                let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
                threads.filter_map(|thread| read_stat(&thread.path())).collect()
            }
            Self::Ps => ps(pid, if cfg!(target_os = "linux") { &["-L"] } else { &[] }),
        };
        !threads.is_empty() && threads.iter().all(|thread| matches!(thread.state, 'T' | 't'))
    }
}

fn read_stat(dir: &Path) -> Option<Entry> {
    let stat = fs::read_to_string(dir.join("stat")).ok()?;
    // The command name is in parentheses and may contain spaces, so count fields from the last parenthesis.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some(Entry { state: fields.next()?.chars().next()?, started: fields.nth(18)?.to_owned() })
}

fn ps(pid: u32, options: &[&str]) -> Vec<Entry> {
    let mut command = Command::new("ps");
    command.args(options).args(["-ww", "-o", "stat=", "-o", "lstart=", "-p", &pid.to_string()]);
    // Without its own process group, Ctrl-C would end `ps` and make a running process appear to have exited.
    command.env("LC_ALL", "C").env("TZ", "UTC0").process_group(0);
    let printed = run_within(HANG_GUARD, &mut command).map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&printed).lines().filter_map(parse_ps).collect()
}

fn parse_ps(line: &str) -> Option<Entry> {
    let mut words = line.split_whitespace();
    Some(Entry { state: words.next()?.chars().next()?, started: words.collect::<Vec<_>>().join("_") })
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;
    use crate::process::{Guard, Identity, on_path, private_dir};

    /// Every table that this system has.
    fn tables() -> impl Iterator<Item = Table> {
        [Table::preferred()].into_iter().chain(on_path("ps").map(|_| Table::Ps))
    }

    #[test]
    fn ps_padding_and_state_modifiers_are_ignored() {
        let expected = Entry { state: 'T', started: "Sun_Mar_1_09:30:00_2026".to_owned() };
        assert_eq!(parse_ps("Ts+  Sun Mar  1 09:30:00 2026    "), Some(expected));
        assert_eq!(parse_ps(""), None);
    }

    #[test]
    fn each_table_distinguishes_running_paused_and_zombie_processes() {
        for table in tables() {
            let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            let process = Identity { pid: child.id(), started: table.start_time(child.id()).unwrap() };
            assert!(!table.is_suspended(process.pid), "{table:?}");
            process.pause().unwrap();
            assert!(process.is_alive(), "{table:?}");
            process.signal("KILL").unwrap();
            process.wait_gone(HANG_GUARD).unwrap();
            child.wait().unwrap();
            assert!(!process.is_alive() && !table.is_suspended(process.pid), "{table:?}");
        }
    }

    #[test]
    fn watchdog_matches_the_start_times_of_each_table() {
        for table in tables() {
            let mut guard = Guard::new(&private_dir("outbox-table-test").unwrap()).unwrap();
            let children = ["", "0"].map(|mismatch| {
                let child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
                let started = table.start_time(child.id()).unwrap() + mismatch;
                guard.watch_with_signal(&Identity { pid: child.id(), started }, "TERM").unwrap();
                child
            });
            drop(guard);
            assert_eq!(children.map(|mut child| child.wait().unwrap().success()), [false, true], "{table:?}");
        }
    }
}
