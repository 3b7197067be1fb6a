//! `cargo xtask bench`: runs the scenarios of `docs/performance.md` in a release build against private servers.

use crate::Outcome;
use crate::cargo::{cargo, execute};

pub(crate) fn run(arguments: &[String]) -> Outcome {
    println!("== release build (the first build takes about 10 minutes)");
    // The `latency` scenario starts the relay binary, so build that too.
    let packages = ["build", "--release", "-p", "outbox-bench", "-p", "outbox-relay"];
    execute(cargo(&packages).args(["--bin", "bench", "--bin", "outbox-relay"]))?;
    println!("== benchmark");
    execute(cargo(&["run", "--quiet", "--release", "-p", "outbox-bench", "--bin", "bench", "--"]).args(arguments))
}
