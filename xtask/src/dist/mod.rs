//! `cargo xtask dist`: builds a release's files in `target/dist` and smoke-tests them.

mod archive;
mod build;
mod changelog;
mod chart;
mod components;
mod files;
mod image;
pub(crate) mod install;
mod linked;
mod trial;
mod wheel;

use std::path::{Path, PathBuf};
use std::process::Command;

use self::build::Build;
use self::changelog::Section;
use crate::Outcome;
use crate::brokers::{self, BROKERS};
use crate::cargo::{output, root};

const VERSION: &str = env!("CARGO_PKG_VERSION");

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

pub(crate) fn run(arguments: &[String]) -> Outcome {
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => pack_host(None).map(drop),
        ["--broker", name] if brokers::names().contains(&name) => pack_host(Some(name)).map(drop),
        ["--tag", tag] => pack_release(tag),
        ["--assemble", image] => assemble(image),
        _ => Err(format!(
            "usage: cargo xtask dist [--broker {} | --tag vVERSION | --assemble IMAGE]",
            brokers::names().join("|")
        )),
    }
}

/// Like [`pack_host`], but fails unless the files are fit to publish under this tag.
fn pack_release(tag: &str) -> Outcome {
    Section::newest()?.check_tag(tag)?;
    if !wheel::has_pip() {
        return Err("a release includes a wheel; install python3 with pip".to_owned());
    }

    match pack_host(None)? {
        Some(glibc) => glibc.check_supported(),
        None => Ok(()),
    }
}

/// Builds the archive and the wheel for this platform. On Linux, returns the glibc that they require.
fn pack_host(broker: Option<&str>) -> Outcome<Option<linked::Glibc>> {
    println!("== build (the first build takes about 25 minutes on 2 cores)");
    let build = Build::new(broker);
    let binary = build.compile()?;
    let components = components::of_relay(build.features())?;

    let mut glibc = None;
    if cfg!(target_os = "linux") {
        let required = linked::required_glibc(&output(Command::new("objdump").arg("-p").arg(&binary))?)?;
        println!("the binary requires {required}");
        glibc = Some(required);
    }

    println!("== archive");
    let variant = broker.map(|name| format!("{name}-")).unwrap_or_default();
    let name = format!("outbox-relay-{variant}{VERSION}-{}", build::host()?);
    let archive = archive::pack(&binary, &name, &components)?;

    println!("== smoke test");
    trial::run(&name, |dir| archive::unpack(&archive, dir))?;

    println!("== wheel");
    if broker.is_some() {
        println!("not built: its name could not say which broker it has");
    } else if wheel::has_pip() {
        wheel::check(&wheel::pack(&build, &components)?, &archive)?;
    } else {
        println!("not built: it needs python3 with pip");
    }
    Ok(glibc)
}

/// Prepares what a release has only once, from the archives of all platforms. `image` is a name without a tag.
fn assemble(image: &str) -> Outcome {
    println!("== image");
    image::lay_out(&build_dir().join("image"))?;

    println!("== chart");
    chart::pack(image, &build_dir().join("chart"), &output_dir())?;

    files::write(&build_dir().join("notes.md"), &Section::newest()?.notes)
}

/// Holds only files to publish.
fn output_dir() -> PathBuf {
    root().join("target/dist")
}

/// Cargo's target directory, and intermediate files. Cargo would otherwise build the `dist` profile in [`output_dir`].
fn build_dir() -> PathBuf {
    root().join("target/dist-build")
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

/// Runs a command in `directory` and captures its output, which is reported only on failure.
fn run_quietly(directory: &Path, command: &mut Command) -> Outcome {
    output(command.current_dir(directory)).map(drop)
}
