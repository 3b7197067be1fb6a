//! `cargo xtask install-check`: installs the relay outside the checkout, from its packages and from Git, and runs it.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{package_arguments, packages, run_quietly, trial};
use crate::Outcome;
use crate::cargo::{bin_dir, cargo, execute, output, root};

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if !arguments.is_empty() {
        return Err("usage: cargo xtask install-check".to_owned());
    }
    trial::run("the packages", |directory| {
        unpack(&directory.join("packages"))?;
        install(directory, &["--path", "packages/outbox-relay"])
    })?;
    let commit = output(Command::new("git").args(["rev-parse", "HEAD"]).current_dir(root()))?;
    let url = format!("file://{}", root().display());
    trial::run("the Git commit", |directory| {
        install(directory, &["--git", &url, "--rev", commit.trim(), "outbox-relay"])
    })
}

/// Builds the packages and unpacks them into a workspace where they replace the registry's crates of the same names.
fn unpack(workspace: &Path) -> Outcome {
    execute(
        cargo(&["package", "--allow-dirty", "--quiet", "--no-verify", "--exclude-lockfile"]).args(package_arguments()),
    )?;
    let failed = |error| format!("cannot write to {}: {error}", workspace.display());
    let mut manifest = "[workspace]\nresolver = '3'\nmembers = ['outbox-relay']\n[patch.crates-io]\n".to_owned();
    for name in packages() {
        let archive = bin_dir().with_file_name(format!("package/{name}-{}.crate", env!("CARGO_PKG_VERSION")));
        fs::create_dir_all(workspace.join(name)).map_err(failed)?;
        // Packages have fixed timestamps. `-m` resets them, so that Cargo never reuses a stale build.
        run_quietly(&workspace.join(name), Command::new("tar").args(["--strip-components=1", "-xmzf"]).arg(archive))?;
        manifest.push_str(&format!("{name} = {{ path = '{name}' }}\n"));
    }
    fs::write(workspace.join("Cargo.toml"), manifest).map_err(failed)?;
    // With the repository's lock file, the installations from packages and from Git share compiled dependencies.
    fs::copy(root().join("Cargo.lock"), workspace.join("Cargo.lock")).map_err(failed)?;
    run_quietly(workspace, &mut cargo(&["update", "--workspace"]))
}

fn install(directory: &Path, source: &[&str]) -> Outcome {
    let mut install = cargo(&["install", "--locked", "--debug", "--features=cli"]);
    install
        .args(source)
        .arg("--root")
        .arg(directory)
        .arg("--target-dir")
        .arg(bin_dir().with_file_name("install-check"));
    execute(install.current_dir(directory).env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    let moved = fs::rename(directory.join("bin/outbox-relay"), directory.join("outbox-relay"));
    moved.map_err(|error| format!("cargo did not install outbox-relay: {error}"))
}
