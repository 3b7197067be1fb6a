//! The CPU time and memory that a contestant and the servers use during a measurement.

use outbox_services::process::Identity;

use crate::Outcome;
use crate::machine::{CPU_BROKER, CPU_CLIENT, CPU_POSTGRES, Meter, jit_micros};
use crate::relay_process::peak_megabytes;
use crate::report::{Figures, Measure};

pub(super) const CPU: Measure = Measure::new("process_cpu_us_per_event", "process CPU, µs/event");
pub(super) const PEAK_MEMORY: Measure = Measure::new("peak_resident_mb", "peak memory, MB");
pub(super) const JIT_SHARE: Measure = Measure::new("jit_percent_of_cpu", "JIT, % of process CPU");

#[derive(Debug)]
pub(super) struct Processes {
    pub(super) publisher: Identity,
    pub(super) postgres: Option<Identity>,
    pub(super) broker: Option<Identity>,
}

#[derive(Debug)]
pub(super) struct Usage<'a> {
    publisher: &'a Identity,
    jit_at_start: u64,
    meter: Meter,
}

impl<'a> Usage<'a> {
    pub(super) fn start(processes: &'a Processes) -> Self {
        let Processes { publisher, postgres, broker } = processes;
        let jit_at_start = jit_micros(publisher.pid);
        let meter = Meter::start([
            (CPU, Some(publisher.clone())),
            (CPU_POSTGRES, postgres.clone()),
            (CPU_BROKER, broker.clone()),
        ]);
        Self { publisher, jit_at_start, meter }
    }

    /// Returns the rate, the CPU time per event, the peak memory and, for a JVM, the JIT compiler's share of CPU time.
    // Event counts and microseconds are far below 2^53, so the casts are exact.
    #[allow(clippy::cast_precision_loss)]
    pub(super) fn stop(self, events: i64) -> Outcome<Figures> {
        let mut figures = self.meter.stop(events);
        figures.retain(|(measure, _)| *measure != CPU_CLIENT);
        figures.push((PEAK_MEMORY, peak_megabytes(self.publisher)?));
        let jit = jit_micros(self.publisher.pid);
        if jit > 0 {
            let cpu = figures.iter().find(|(measure, _)| *measure == CPU).map_or(f64::NAN, |(_, micros)| *micros);
            figures.push((JIT_SHARE, 100.0 * jit.saturating_sub(self.jit_at_start) as f64 / (cpu * events as f64)));
        }
        Ok(figures)
    }
}
