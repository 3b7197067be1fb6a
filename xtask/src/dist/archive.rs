//! Packs the binary and its supporting files into a release archive with checksums.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::components::{self, Component};
use super::run_quietly;
use crate::Outcome;
use crate::cargo::{output, root};

/// Each supported shell and the file name that it expects for completions.
const SHELLS: [(&str, &str); 3] =
    [("bash", "outbox-relay.bash"), ("zsh", "_outbox-relay"), ("fish", "outbox-relay.fish")];

/// Files that are copied into the archive unchanged.
const FILES: [&str; 4] =
    ["LICENSE-MIT", "LICENSE-APACHE", "deploy/systemd/outbox-relay.service", "deploy/systemd/outbox.toml"];

/// Writes `NAME.tar.gz`, its software bill of materials (SBOM) and their checksums. Returns the archive's path.
pub(super) fn pack(binary: &Path, name: &str, components: &[Component]) -> Outcome<PathBuf> {
    let dist = root().join("target/dist");
    let dir = dist.join(name);
    let failed = |error: std::io::Error| format!("can't write {}: {error}", dir.display());
    // Remove files left over from an earlier run.
    if dir.exists() {
        fs::remove_dir_all(&dir).map_err(failed)?;
    }
    for part in ["completions", "man"] {
        fs::create_dir_all(dir.join(part)).map_err(failed)?;
    }
    fs::copy(binary, dir.join("outbox-relay")).map_err(failed)?;
    for (shell, file) in SHELLS {
        let script = output(Command::new(binary).args(["completions", shell]))?;
        fs::write(dir.join("completions").join(file), script).map_err(failed)?;
    }
    run_quietly(&dir, Command::new(binary).args(["man-pages", "man"]))?;
    for file in FILES {
        let from = root().join(file);
        fs::copy(&from, dir.join(from.file_name().unwrap_or_default())).map_err(failed)?;
    }
    fs::write(dir.join("LICENSES-OF-OTHERS"), components::licences(components)).map_err(failed)?;
    let (archive, bill) = (format!("{name}.tar.gz"), format!("{name}.cdx.json"));
    fs::write(dist.join(&bill), format!("{:#}\n", components::bill_of_materials(components))).map_err(failed)?;
    run_quietly(
        &dist,
        Command::new("tar").args(["--owner=0", "--group=0", "--numeric-owner", "-czf", &archive, name]),
    )?;
    let sums = output(Command::new("sha256sum").args([&archive, &bill]).current_dir(&dist))?;
    fs::write(dist.join(format!("{name}.sha256")), sums).map_err(failed)?;
    fs::remove_dir_all(&dir).map_err(failed)?;
    let archive = dist.join(archive);
    for file in [archive.as_path(), binary] {
        let bytes = fs::metadata(file).map_err(|error| format!("can't read {}: {error}", file.display()))?.len();
        println!("{}: {:.1} MB", file.strip_prefix(root()).unwrap_or(file).display(), bytes as f64 / 1e6);
    }
    Ok(archive)
}
