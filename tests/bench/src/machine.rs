//! A description of the benchmark machine, and measurement of CPU time through `/proc`.

use std::collections::HashMap;
use std::fs;
use std::process::Command;
use std::time::{Instant, SystemTime};

use outbox_services::process::Identity;
use serde_json::{Value, json};

use crate::Outcome;
use crate::report::{EVENTS_PER_SECOND, Figures, Measure};

pub(crate) const CPU_CLIENT: Measure = Measure::new("cpu_us_per_event", "client CPU, µs/event");
pub(crate) const CPU_POSTGRES: Measure = Measure::new("postgres_cpu_us_per_event", "PostgreSQL CPU, µs/event");
pub(crate) const CPU_BROKER: Measure = Measure::new("broker_cpu_us_per_event", "broker CPU, µs/event");

/// Linux reports CPU time in ticks of 10 ms (`USER_HZ` is 100) on all supported architectures.
const MICROS_PER_TICK: u64 = 10_000;

/// The hardware, load, date and commit that are recorded with each report.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Machine {
    pub(crate) cores: usize,
    pub(crate) model: String,
    /// The one-minute load average before the scenario started.
    pub(crate) load: f64,
    pub(crate) day: String,
    pub(crate) commit: String,
}

impl Machine {
    pub(crate) fn detect() -> Outcome<Self> {
        let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model =
            cpu.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ").map(|(_, value)| value));
        let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let now = outbox_core::rfc3339_micros(SystemTime::now());
        let git = |arguments: &[&str]| {
            let output = Command::new("git").args(arguments).current_dir(env!("CARGO_MANIFEST_DIR")).output();
            output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
        };
        // Changes in `docs/performance` do not mark the commit as dirty: earlier scenarios write their reports there.
        let changes =
            git(&["status", "--porcelain", "--untracked-files=no", "--", ":/", ":(top,exclude)docs/performance"]);
        let commit = git(&["rev-parse", "--short", "HEAD"]) + if changes.is_empty() { "" } else { "-dirty" };
        Ok(Self {
            cores: std::thread::available_parallelism()?.get(),
            model: model.unwrap_or("unknown").to_owned(),
            load: load.split(' ').next().and_then(|first| first.parse().ok()).unwrap_or_default(),
            day: now.split('T').next().unwrap_or_default().to_owned(),
            commit,
        })
    }

    pub(crate) fn json(&self) -> Value {
        let Self { cores, model, load, day, commit } = self;
        let build = if cfg!(debug_assertions) { "debug build" } else { "optimized build" };
        json!({ "cores": cores, "model": model, "load_before": load, "day": day, "commit": commit, "build": build })
    }
}

/// Measures elapsed time and CPU time.
#[derive(Debug)]
pub(crate) struct Meter {
    started_at: Instant,
    own_micros: u64,
    servers: Vec<(Measure, u32, u64)>,
}

impl Meter {
    /// Starts measuring this process and the given servers, including their descendants.
    pub(crate) fn start(servers: impl IntoIterator<Item = (Measure, Option<Identity>)>) -> Self {
        let sample = |(measure, process): (Measure, Option<Identity>)| {
            let pid = process?.pid;
            Some((measure, pid, tree_cpu_micros(pid)))
        };
        let servers = servers.into_iter().filter_map(sample).collect();
        Self { servers, own_micros: own_cpu_micros(), started_at: Instant::now() }
    }

    /// Returns the throughput and the CPU time per event.
    pub(crate) fn stop(self, events: i64) -> Figures {
        self.figures(events, own_cpu_micros().saturating_sub(self.own_micros))
    }

    /// Like [`Self::stop`], for a client that is a separate process started after the meter.
    pub(crate) fn stop_with_client(self, events: i64, client: &Identity) -> Figures {
        self.figures(events, read(&client.pid.to_string()).map_or(0, |process| process.micros))
    }

    // Event counts and microseconds are far below 2^53, so the casts are exact.
    #[allow(clippy::cast_precision_loss)]
    fn figures(&self, events: i64, client_micros: u64) -> Figures {
        let elapsed = self.started_at.elapsed().as_secs_f64();
        let per_event = |since: u64, now: u64| now.saturating_sub(since) as f64 / events as f64;
        let mut figures = vec![(EVENTS_PER_SECOND, events as f64 / elapsed), (CPU_CLIENT, per_event(0, client_micros))];
        figures.extend(
            self.servers.iter().map(|(measure, pid, since)| (*measure, per_event(*since, tree_cpu_micros(*pid)))),
        );
        figures
    }
}

/// The parent and CPU time of a process, from `/proc/PID/stat`.
struct Process {
    parent: u32,
    micros: u64,
    /// The CPU time of children that have exited and been reaped.
    children_micros: u64,
}

fn read(pid: &str) -> Option<Process> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name is in parentheses and may contain spaces. The first field after it is the state.
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = |first: usize| -> Option<u64> {
        Some(fields.get(first)?.parse::<u64>().ok()? + fields.get(first + 1)?.parse::<u64>().ok()?)
    };
    Some(Process {
        parent: fields.get(1)?.parse().ok()?,
        micros: ticks(11)? * MICROS_PER_TICK,
        children_micros: ticks(13)? * MICROS_PER_TICK,
    })
}

fn own_cpu_micros() -> u64 {
    read("self").map_or(0, |process| process.micros)
}

/// Returns the CPU time of a single-threaded process in nanoseconds. Ticks are too coarse for a mostly idle process.
pub(crate) fn cpu_nanos(pid: i32) -> Option<u64> {
    fs::read_to_string(format!("/proc/{pid}/schedstat")).ok()?.split(' ').next()?.parse().ok()
}

/// Returns the CPU time of a JVM's JIT compiler threads in microseconds, or 0 for any other process.
pub(crate) fn jit_micros(pid: u32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    // Linux truncates thread names such as `C2 CompilerThread0` to 15 bytes.
    threads
        .filter(|thread| fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name.contains("CompilerThre")))
        .filter_map(|thread| read(&format!("{pid}/task/{}", thread.file_name().to_string_lossy())))
        .map(|thread| thread.micros)
        .sum()
}

/// Returns the CPU time of a process and all its descendants, in microseconds.
pub(crate) fn tree_cpu_micros(root: u32) -> u64 {
    let names =
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let processes: HashMap<u32, Process> = names.filter_map(|name| Some((name.parse().ok()?, read(&name)?))).collect();
    let (mut sum, mut pending) = (0, vec![root]);
    while let Some(pid) = pending.pop() {
        sum += processes.get(&pid).map_or(0, |process| process.micros + process.children_micros);
        pending.extend(processes.iter().filter(|(_, process)| process.parent == pid).map(|(pid, _)| *pid));
    }
    sum
}
