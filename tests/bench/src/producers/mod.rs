//! Producer overhead: what waking the relay costs in commit rate, and what writing an event costs in CPU time.

mod cpu;
mod wakeup;

use std::time::Duration;

use crate::Outcome;
use crate::report::{Contestant, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

/// The duration of one run with relays.
const DURATION: Duration = Duration::from_secs(5);

/// The duration of one run with relays and `--quick`.
const QUICK_DURATION: Duration = Duration::from_secs(1);

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Producer overhead", format!("{}\n\n{}", wakeup::ABOUT, cpu::ABOUT));
    let url = servers.postgres()?;
    let writers = settings.writers();
    let duration = if settings.quick { QUICK_DURATION } else { DURATION };
    let events = settings.events(cpu::EVENTS);

    report.record_setting("writers", writers);
    report.record_setting("seconds", duration.as_secs());
    report.record_setting("events", events);
    record_postgres_version(&mut report, &url).await?;

    let contestants = [wakeup::CONTESTANTS.to_vec(), cpu::contestants()].concat();
    let run_one = async |contestant: Contestant| match contestant.case {
        None => wakeup::commits(&url, contestant.name, writers, duration, servers).await,
        Some(case) => cpu::measure(servers, case, contestant.name, writers, events).await,
    };
    report.run_rounds_by_case(settings, contestants, run_one).await?;
    Ok(report)
}
