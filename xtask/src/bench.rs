//! `cargo xtask bench`: runs the scenarios of `docs/performance.md` in a release build against private servers.

use std::process::Command;

use crate::Outcome;
use crate::cargo::{bin_dir, cargo, execute, root};

pub(crate) fn run(arguments: &[String]) -> Outcome {
    println!("== release build (the first build takes about 15 minutes on 2 cores)");
    // Many scenarios start the relay binary, so build that too.
    let packages = ["build", "--release", "-p", "outbox-bench", "-p", "outbox-relay"];
    execute(cargo(&packages).args(["--bin", "bench", "--bin", "outbox-relay"]))?;
    println!("== benchmark");
    // `cargo run` takes one package, so it would select other features and compile the relay again.
    execute(Command::new(bin_dir().with_file_name("release").join("bench")).args(arguments).current_dir(root()))
}
