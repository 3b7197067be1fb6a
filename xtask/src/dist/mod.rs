//! `cargo xtask dist`: builds a release archive in `target/dist` and smoke-tests it.

mod archive;
mod components;
pub(crate) mod install;
mod linked;
mod trial;

use std::path::Path;
use std::process::Command;

use crate::Outcome;
use crate::brokers::{self, BROKERS};
use crate::cargo::{cargo, execute, output, root};

/// The published crates other than the brokers' publishers.
const BASE_PACKAGES: [&str; 8] = [
    "outbox-aws",
    "outbox-consumer",
    "outbox-core",
    "outbox-derive",
    "outbox-pg",
    "outbox-producer",
    "outbox-relay",
    "outbox-tls",
];

/// A separate target directory. Cargo would otherwise build the `dist` profile in `target/dist`, next to the archives.
const BUILD_DIR: &str = "target/dist-build";

pub(crate) fn run(arguments: &[String]) -> Outcome {
    let usage = || format!("usage: cargo xtask dist [--broker {}]", brokers::names().join("|"));
    let broker = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => None,
        ["--broker", name] => Some(brokers::names().into_iter().find(|broker| *broker == name).ok_or_else(usage)?),
        _ => return Err(usage()),
    };
    let features = features(broker);
    println!("== build (the first build takes about 15 minutes)");
    let mut build = cargo(&["build", "--locked", "--profile", "dist", "--target-dir", BUILD_DIR, "-p", "outbox-relay"]);
    build.args(["--bin", "outbox-relay", "--no-default-features", "--features", &features]);
    build.env("CARGO_ENCODED_RUSTFLAGS", flags());
    if let Some(commit) = commit() {
        build.env("OUTBOX_COMMIT", commit);
    }
    execute(&mut build)?;
    let binary = root().join(BUILD_DIR).join("dist/outbox-relay");
    println!("== archive");
    let name = format!("outbox-relay-{}{}", broker.map(|name| format!("{name}-")).unwrap_or_default(), version()?);
    let archive = archive::pack(&binary, &name, &components::of_relay(&features)?)?;
    println!("== smoke test");
    let required_glibc = linked::required_glibc(&output(Command::new("objdump").arg("-p").arg(&binary))?)?;
    println!("the binary requires {required_glibc}");
    trial::run(&name, |dir| run_quietly(dir, Command::new("tar").args(["--strip-components=1", "-xzf"]).arg(archive)))
}

/// The names of the published crates, sorted.
fn packages() -> Vec<&'static str> {
    let mut packages: Vec<_> = BASE_PACKAGES.into_iter().chain(BROKERS.iter().map(|broker| broker.package)).collect();
    packages.sort_unstable();
    packages
}

/// Cargo arguments that select the published crates.
pub(crate) fn package_arguments() -> Vec<String> {
    packages().into_iter().map(|name| format!("--package={name}")).collect()
}

fn features(broker: Option<&str>) -> String {
    let enabled = broker.map_or_else(|| brokers::names().join(","), str::to_owned);
    format!("cli,traces,{enabled}")
}

/// Returns the workspace version followed by the host's target triple.
fn version() -> Outcome<String> {
    let printed = output(Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into())).arg("-vV"))?;
    let target = printed.lines().find_map(|line| line.strip_prefix("host: ")).ok_or("`rustc -vV` printed no host")?;
    Ok(format!("{}-{target}", env!("CARGO_PKG_VERSION")))
}

/// Returns the commit hash, with `-dirty` if there are uncommitted changes, or `None` outside a Git checkout.
fn commit() -> Option<String> {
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

/// Runs a command in `directory` and captures its output, which is reported only on failure.
fn run_quietly(directory: &Path, command: &mut Command) -> Outcome {
    output(command.current_dir(directory)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::features;

    #[test]
    fn single_broker_build_enables_only_that_broker() {
        assert_eq!(features(Some("nats")), "cli,traces,nats");
        assert!(features(None).contains(",rabbitmq,") && features(None).contains(",sqs,"));
    }
}
