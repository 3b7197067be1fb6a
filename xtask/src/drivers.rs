//! `cargo xtask drivers`: checks the `drivers` workspace, which holds the diesel-async, SeaORM and sqlx 0.8 producers.

use crate::Outcome;
use crate::cargo::{bin_dir, cargo, execute, root, share_lock};
use crate::servers::Servers;

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if !arguments.is_empty() {
        return Err("usage: cargo xtask drivers".to_owned());
    }
    share_lock("drivers")?;
    let in_drivers = |arguments: &[&str]| {
        let mut command = cargo(arguments);
        command.current_dir(root().join("drivers")).env("CARGO_TARGET_DIR", bin_dir().with_file_name(""));
        command
    };
    execute(&mut in_drivers(&["fmt", "--check"]))?;
    execute(&mut in_drivers(&["clippy", "--all-targets", "--", "-D", "warnings"]))?;
    let (servers, mut test) = (Servers::postgres(None)?, in_drivers(&["test", "--test", "drivers"]));
    servers.set_environment(&mut test);
    execute(&mut test)
}
