//! Compiles the release binary. Cargo and maturin get the same settings, so that it is compiled only once.

use std::path::PathBuf;
use std::process::Command;

use super::build_dir;
use crate::cargo::{cargo, execute, output, root};
use crate::environment::variable;
use crate::{Outcome, brokers};

/// The oldest macOS on Arm. Without a value, maturin would choose one and so cause a second build.
const OLDEST_MACOS: &str = "11.0";

pub(super) struct Build {
    features: String,
    commit: Option<String>,
}

impl Build {
    /// A build with one broker, or else with all.
    pub(super) fn new(broker: Option<&str>) -> Self {
        let enabled = broker.map_or_else(|| brokers::names().join(","), str::to_owned);
        Self {
            features: format!("aws-lc-rs,cli,traces,{enabled}"),
            commit: variable("OUTBOX_COMMIT").or_else(checked_out_commit),
        }
    }

    pub(super) fn features(&self) -> &str {
        &self.features
    }

    /// Returns the binary's path.
    pub(super) fn compile(&self) -> Outcome<PathBuf> {
        execute(self.configure(&mut cargo(&["build", "-p", "outbox-relay", "--bin", "outbox-relay"])))?;
        Ok(build_dir().join("dist/outbox-relay"))
    }

    /// Adds the settings to `cargo build` or `maturin build`.
    pub(super) fn configure<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.args(["--locked", "--profile", "dist", "--no-default-features", "--features", &self.features]);
        command.arg("--target-dir").arg(build_dir());

        command.env("CARGO_ENCODED_RUSTFLAGS", flags());
        if cfg!(target_os = "macos") {
            command.env("MACOSX_DEPLOYMENT_TARGET", OLDEST_MACOS);
        }
        if let Some(commit) = &self.commit {
            command.env("OUTBOX_COMMIT", commit);
        }
        command
    }
}

/// Returns the target triple of the build.
pub(super) fn host() -> Outcome<String> {
    let printed = output(Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into())).arg("-vV"))?;
    let target = printed.lines().find_map(|line| line.strip_prefix("host: ")).ok_or("`rustc -vV` printed no host")?;
    Ok(target.to_owned())
}

/// Returns the commit hash, with `-dirty` if there are uncommitted changes, or `None` outside a Git checkout.
fn checked_out_commit() -> Option<String> {
    let mut git = Command::new("git");
    let printed =
        output(git.args(["describe", "--always", "--abbrev=12", "--dirty", "--exclude=*"]).current_dir(root()));
    printed.ok().map(|text| text.trim().to_owned())
}

/// Returns `RUSTFLAGS` in Cargo's encoded form, with path remapping that keeps local paths out of panic messages.
fn flags() -> String {
    let given = std::env::var("RUSTFLAGS").unwrap_or_default();
    let mut flags: Vec<String> = given.split_whitespace().map(str::to_owned).collect();
    let cargo_home =
        std::env::var("CARGO_HOME").or_else(|_| std::env::var("HOME").map(|home| format!("{home}/.cargo")));
    let prefixes = [(cargo_home.ok(), "/cargo"), (Some(root().display().to_string()), "/outbox")];
    flags.extend(prefixes.into_iter().filter_map(|(from, to)| Some(format!("--remap-path-prefix={}={to}", from?))));
    flags.join("\u{1f}")
}

#[cfg(test)]
mod tests {
    use super::Build;

    #[test]
    fn single_broker_build_enables_only_that_broker() {
        assert_eq!(Build::new(Some("nats")).features(), "aws-lc-rs,cli,traces,nats");
        let all = Build::new(None);
        assert!(all.features().contains(",rabbitmq,") && all.features().contains(",sqs,"));
    }
}
