//! `cargo xtask drivers`: checks the `drivers` workspace, which holds the diesel-async, SeaORM and sqlx 0.8 producers.
//! It also loads the manual's manifests from outside the repository.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::Outcome;
use crate::cargo::{bin_dir, cargo, execute, output, root, share_lock};
use crate::servers::Servers;

/// How the manual's manifests refer to a clone of this repository.
const CLONE: &str = "path = \"../outbox/";

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if !arguments.is_empty() {
        return Err("usage: cargo xtask drivers".to_owned());
    }
    load_manifests()?;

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

/// Resolves each manifest of the manual in a new project: for every driver, by path and by Git URL.
fn load_manifests() -> Outcome {
    let git = |arguments: &[&str]| output(Command::new("git").args(arguments).current_dir(root()));
    let by_git = format!("git = 'file://{}', rev = '{}'", root().display(), git(&["rev-parse", "HEAD"])?.trim());
    let project = std::env::temp_dir().join(format!("outbox-manifests-{}", std::process::id()));

    for page in git(&["grep", "-lF", CLONE, "--", "README.md", "docs"])?.lines() {
        let text = fs::read_to_string(root().join(page)).map_err(|error| format!("cannot read {page}: {error}"))?;
        let blocks = text.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next());

        for block in blocks.filter(|block| block.contains(CLONE)) {
            let mut manifests = vec![block.to_owned(), block.replace("outbox-sea-orm", "outbox-diesel")];
            manifests.dedup();
            for manifest in manifests {
                println!("loading a manifest of {page}");
                load(&project, &with_source(&manifest, |path| format!("path = '{}'", root().join(path).display())))?;
                load(&project, &with_source(&manifest, |_| by_git.clone()))?;
            }
        }
    }
    fs::remove_dir_all(&project).map_err(|error| format!("cannot remove {}: {error}", project.display()))
}

/// Replaces each path into the clone with the source that `source` returns for the crate's directory.
fn with_source(manifest: &str, source: impl Fn(&str) -> String) -> String {
    let mut pieces = manifest.split(CLONE);
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for (directory, rest) in pieces.filter_map(|piece| piece.split_once('"')) {
        text += &source(directory);
        text += rest;
    }
    text
}

fn load(project: &Path, dependencies: &str) -> Outcome {
    let manifest = format!("[package]\nname = 'shop'\nedition = '2024'\n\n{dependencies}");
    fs::create_dir_all(project.join("src"))
        .and_then(|()| fs::write(project.join("src/lib.rs"), ""))
        .and_then(|()| fs::write(project.join("Cargo.toml"), manifest))
        .map_err(|error| format!("cannot write to {}: {error}", project.display()))?;
    execute(cargo(&["generate-lockfile", "--quiet"]).current_dir(project))
}
