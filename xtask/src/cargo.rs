//! Runs Cargo and other commands. Cargo runs in the workspace root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::{Outcome, error_text, progress};

/// The root of the workspace.
pub(crate) fn root() -> &'static Path {
    static ROOT: OnceLock<PathBuf> = OnceLock::new();
    ROOT.get_or_init(|| {
        let here = Path::new(env!("CARGO_MANIFEST_DIR"));
        here.parent().unwrap_or(here).to_owned()
    })
}

/// Builds a Cargo command that uses the same toolchain as `xtask`.
pub(crate) fn cargo(arguments: &[&str]) -> Command {
    in_workspace(Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())), arguments)
}

/// Builds the command `cargo <subcommand> <arguments>` for a third-party subcommand. Installs it if it is missing.
pub(crate) fn cargo_tool(subcommand: &str, arguments: &[&str]) -> Outcome<Command> {
    let program = outbox_services::install::cargo_tool(subcommand, &progress).map_err(error_text)?;
    Ok(in_workspace(Command::new(program), &[&[subcommand], arguments].concat()))
}

/// Builds a package's binaries with the features of the tests, so that no library is compiled twice.
pub(crate) fn build_binaries(package: &str) -> Outcome {
    execute(&mut cargo(&["build", "--all-features", "--bins", "-p", "outbox-features", "-p", package]))
}

/// Runs clippy, and fails on a warning.
pub(crate) fn clippy(arguments: &[&str]) -> Outcome {
    execute(cargo(&["clippy"]).args(arguments).args(["--", "-D", "warnings"]))
}

/// Prepares a program that is Cargo or runs it.
pub(crate) fn in_workspace(mut command: Command, arguments: &[&str]) -> Command {
    command.args(arguments).current_dir(root());
    // Remove the package variables that `cargo run` set for `xtask`. The build script of `ring` tracks them, so
    // alternating between `cargo xtask` and plain Cargo would rebuild `ring` and all its dependents.
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_package_variable(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    command
}

fn is_package_variable(variable: &str) -> bool {
    variable.starts_with("CARGO_PKG_") || variable.starts_with("CARGO_MANIFEST_")
}

/// Copies the workspace's lock file to a package outside the workspace, so that both use the same dependency versions.
pub(crate) fn share_lock(package: &str) -> Outcome {
    let lock = root().join(package).join("Cargo.lock");
    let copied = fs::copy(root().join("Cargo.lock"), &lock);
    copied.map(|_| ()).map_err(|error| format!("can't write {}: {error}", lock.display()))
}

/// Prints and runs a command with inherited output. Fails if the command fails.
pub(crate) fn execute(command: &mut Command) -> Outcome {
    let command_line = command_line(command);
    println!("$ {command_line}");
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("`{command_line}` failed ({status})")),
        Err(error) => Err(format!("`{command_line}` could not be started: {error}")),
    }
}

/// Runs a command and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Outcome<String> {
    let command_line = command_line(command);
    let output = command.output().map_err(|error| format!("`{command_line}` could not be started: {error}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("`{command_line}` failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim()))
    }
}

/// Whether a program is installed.
pub(crate) fn has_program(name: &str) -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(name).is_file())
}

/// The output directory of debug builds.
pub(crate) fn bin_dir() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| PathBuf::from("target"), PathBuf::from);
    root().join(target).join("debug")
}

fn command_line(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or_default().to_string_lossy().into_owned();
    command.get_args().fold(program, |line, argument| format!("{line} {}", argument.to_string_lossy()))
}
