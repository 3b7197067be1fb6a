//! Command-line options.

use std::path::PathBuf;

use crate::{Outcome, Scenario};

const HELP: &str = "usage: cargo xtask bench [SCENARIO...] [options]

Each scenario alternates between the relay and its baselines and compares medians. All scenarios run by default.
`published` selects the scenarios that have results in docs/performance.
`defaults` selects all `defaults-*` scenarios, which run the binary with its default settings.
`distance` selects all `distance-*` scenarios, whose cases are 20ms-300B, 20ms-30kB, 1ms-300B and 1ms-30kB.
`maintenance` selects all `maintenance-*` scenarios, which have one round by default.

options:
  --quick            run one short round as a smoke test
  --rounds N         rounds (default 3)
  --events N         events per round (default depends on the scenario)
  --payload BYTES    payload size (default depends on the scenario)
  --window N, --batch-size N   route settings (default 2000 and 1000)
  --writers N        connections in the `producers` scenario (default 8)
  --only NAME        run one variant, or one case of a scenario that has cases, without writing reports
  --out DIR          output directory

Each scenario prints its results and writes NAME.json. Optimized builds with default options replace published
results in docs/performance; other runs write to target/bench. --out overrides both.

PostgreSQL is started with durable settings unless OUTBOX_BENCH_PG_URL is set. Brokers are started on demand and
downloaded if they are not installed.";

/// The default number of rounds: the smallest for which one outlier cannot determine the median.
const ROUNDS: usize = 3;

/// `--quick` divides the number of events by this factor.
const QUICK_DIVISOR: i64 = 20;

/// The parsed command line.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Settings {
    /// The scenarios to run. An empty list selects all.
    pub(crate) scenarios: Vec<String>,
    pub(crate) only: Option<String>,
    pub(crate) quick: bool,
    rounds: Option<usize>,
    events: Option<i64>,
    payload: Option<usize>,
    window: Option<usize>,
    batch_size: Option<usize>,
    writers: Option<usize>,
    out: Option<PathBuf>,
}

impl Settings {
    /// Parses the command line. Returns `None` for `--help`.
    pub(crate) fn from_arguments(arguments: impl IntoIterator<Item = String>) -> Outcome<Option<Self>> {
        let mut settings = Self::default();
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or_else(|| format!("{argument} requires a value; see --help"));
            match argument.as_str() {
                "--quick" => settings.quick = true,
                "--rounds" => settings.rounds = Some(value()?.parse()?),
                "--events" => settings.events = Some(value()?.parse()?),
                "--payload" => settings.payload = Some(value()?.parse()?),
                "--window" => settings.window = Some(value()?.parse()?),
                "--batch-size" => settings.batch_size = Some(value()?.parse()?),
                "--writers" => settings.writers = Some(value()?.parse()?),
                "--only" => settings.only = Some(value()?),
                "--out" => settings.out = Some(value()?.into()),
                "--help" | "-h" => return Ok(None),
                option if option.starts_with('-') => {
                    return Err(format!("unknown option `{option}`; see --help").into());
                }
                _ => settings.scenarios.push(argument),
            }
        }
        let has_zero = settings.rounds == Some(0) || settings.writers == Some(0);
        if has_zero || settings.events.is_some_and(|events| events < 1) {
            return Err("--rounds, --events and --writers must be at least 1".into());
        }
        Ok(Some(settings))
    }

    pub(crate) fn rounds(&self) -> usize {
        self.rounds.unwrap_or(if self.quick { 1 } else { ROUNDS })
    }

    /// Returns a copy with a different default for `--rounds`.
    pub(crate) fn with_default_rounds(&self, rounds: usize) -> Self {
        Self { rounds: self.rounds.or(Some(rounds)), ..self.clone() }
    }

    /// Returns `--events`, or else the scenario's default, which `--quick` reduces.
    pub(crate) fn events(&self, default: i64) -> i64 {
        self.events.unwrap_or(if self.quick { (default / QUICK_DIVISOR).max(1) } else { default })
    }

    /// Returns `--payload`, or else the scenario's default size in bytes.
    pub(crate) fn payload(&self, default: usize) -> usize {
        self.payload.unwrap_or(default)
    }

    pub(crate) fn window(&self, default: usize) -> usize {
        self.window.unwrap_or(default)
    }

    pub(crate) fn batch_size(&self, default: usize) -> usize {
        self.batch_size.unwrap_or(default)
    }

    pub(crate) fn writers(&self) -> usize {
        self.writers.unwrap_or(8)
    }

    /// Returns the directory given with `--out`.
    pub(crate) fn out(&self) -> Option<PathBuf> {
        self.out.clone()
    }

    /// Whether this is an optimized build with default options, as required for published results.
    pub(crate) fn are_default(&self) -> bool {
        let Self { scenarios, out, .. } = self.clone();
        !cfg!(debug_assertions) && *self == Self { scenarios, out, ..Self::default() }
    }
}

/// The text of `--help`.
pub(crate) fn help(scenarios: &[Scenario]) -> String {
    let lines = scenarios.iter().map(|scenario| format!("\n  {:<22} {}", scenario.name, scenario.about));
    format!("{HELP}\n\nscenarios:{}", lines.collect::<String>())
}
