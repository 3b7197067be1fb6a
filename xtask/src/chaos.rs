//! `cargo xtask chaos`: runs three relays, a database and a broker under a seeded fault schedule.

use crate::brokers::BROKERS;
use crate::{Outcome, test};

const OPTIONS: &str = "  --minutes N  duration of fault injection per seed (default 1)
  --seed S     first seed (default 1); the seed determines the fault schedule
  --seeds N    number of consecutive seeds to run (default 1)
  --broker B   destination broker (default rabbitmq)
  --second-relay FILE
               absolute path of another release's binary, to run as one of the relays;
               no event fails in such a run

Set OUTBOX_CHAOS_PGBOUNCER=1 to connect the relays through PgBouncer.
Prints the fault schedule, a timeline and the result of the history check.";

/// The name of each broker's test, without the broker's name at its end.
const TEST_PREFIX: &str = "chaos::delivery_guarantees_hold_under_random_faults_on_";

pub(crate) fn run(arguments: &[String]) -> Outcome {
    let names = broker_names();
    let help = format!(
        "usage: cargo xtask chaos [--minutes N] [--seed S] [--seeds N] [--broker {}] [--second-relay FILE]\n\n{OPTIONS}",
        names.join("|")
    );
    let (mut minutes, mut seed, mut seeds, mut broker) = (1, 1, 1, "rabbitmq".to_owned());
    let mut second_relay = None;
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let value = rest.next().ok_or_else(|| format!("{argument} needs a value\n\n{help}"))?;
        let number = || value.parse::<u64>().map_err(|_| format!("{argument} must be a whole number, got `{value}`"));
        match argument.as_str() {
            "--minutes" => minutes = number()?,
            "--seed" => seed = number()?,
            "--seeds" => seeds = number()?,
            "--broker" => broker.clone_from(value),
            "--second-relay" => second_relay = Some(("OUTBOX_CHAOS_SECOND_RELAY", value.clone())),
            unknown => return Err(format!("unknown argument `{unknown}`\n\n{help}")),
        }
    }
    if minutes == 0 || seeds == 0 {
        return Err("--minutes and --seeds must be at least 1".to_owned());
    }
    if !names.contains(&broker.as_str()) {
        return Err(format!("--broker must be one of {}, got `{broker}`", names.join(", ")));
    }

    let filter = format!("test(={TEST_PREFIX}{broker})");
    for seed in seed..seed + seeds {
        println!("== seed {seed}: {minutes} min on {broker}");
        let mut environment =
            vec![("OUTBOX_CHAOS_SEED", seed.to_string()), ("OUTBOX_CHAOS_SECONDS", (minutes * 60).to_string())];
        environment.extend(second_relay.clone());
        test::run_with(&["--ignored", "-p", "outbox-tests", "--no-capture", "-E", &filter], &environment)?;
    }
    Ok(())
}

/// The names of the brokers that the chaos test supports.
pub(crate) fn broker_names() -> Vec<&'static str> {
    BROKERS.iter().filter(|broker| broker.supports_chaos).map(|broker| broker.name).collect()
}
