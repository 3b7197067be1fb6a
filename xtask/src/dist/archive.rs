//! Packs the binary and its supporting files into a release archive with checksums.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::components::{self, Component};
use super::{build_dir, files, output_dir, run_quietly};
use crate::Outcome;
use crate::cargo::{output, root};

/// Each supported shell and the file name that it expects for completions.
const SHELLS: [(&str, &str); 3] =
    [("bash", "outbox-relay.bash"), ("zsh", "_outbox-relay"), ("fish", "outbox-relay.fish")];

/// Files that are copied to the top of the archive.
const FILES: [&str; 2] = ["deploy/systemd/outbox-relay.service", "deploy/systemd/outbox.toml"];

/// The programs that the guides run. They keep their paths.
const EXAMPLES: [&str; 2] = ["examples/consumers", "examples/producers"];

/// Options that keep the builder's account and extended attributes out of the archive. macOS has BSD tar.
const ANONYMOUS: &[&str] = if cfg!(target_os = "macos") {
    &["--uid=0", "--gid=0", "--numeric-owner", "--no-xattrs", "--no-mac-metadata"]
} else {
    &["--owner=0", "--group=0", "--numeric-owner"]
};

/// Writes `NAME.tar.gz`, its software bill of materials (SBOM) and their checksums. Returns the archive's path.
pub(super) fn pack(binary: &Path, name: &str, components: &[Component]) -> Outcome<PathBuf> {
    let staging = build_dir().join("archive");
    files::empty_dir(&staging)?;
    lay_out(&staging.join(name), binary, components)?;

    let archive = format!("{name}.tar.gz");
    let path = output_dir().join(&archive);
    fs::create_dir_all(output_dir()).map_err(|error| format!("can't create {}: {error}", output_dir().display()))?;
    run_quietly(&staging, Command::new("tar").args(ANONYMOUS).arg("-czf").arg(&path).arg(name))?;

    let bill = format!("{name}.cdx.json");
    files::write(&output_dir().join(&bill), &format!("{:#}\n", components::bill_of_materials(components)))?;
    files::write_checksums(&output_dir(), name, &[&archive, &bill])?;

    for file in [path.as_path(), binary] {
        let bytes = fs::metadata(file).map_err(|error| format!("can't read {}: {error}", file.display()))?.len();
        println!("{}: {:.1} MB", file.strip_prefix(root()).unwrap_or(file).display(), bytes as f64 / 1e6);
    }
    Ok(path)
}

/// Extracts an archive's contents, without their top directory.
pub(super) fn unpack(archive: &Path, dir: &Path) -> Outcome {
    run_quietly(dir, Command::new("tar").args(["--strip-components=1", "-xzf"]).arg(archive))
}

fn lay_out(dir: &Path, binary: &Path, components: &[Component]) -> Outcome {
    files::copy_into(dir, binary)?;
    components::write_licences(dir, components)?;
    for file in FILES {
        files::copy_into(dir, &root().join(file))?;
    }

    for examples in EXAMPLES {
        let source = root().join(examples);
        for name in files::names_in(&source)? {
            files::copy_into(&dir.join(examples), &source.join(name))?;
        }
    }

    files::empty_dir(&dir.join("completions"))?;
    for (shell, file) in SHELLS {
        let script = output(Command::new(binary).args(["completions", shell]))?;
        files::write(&dir.join("completions").join(file), &script)?;
    }

    files::empty_dir(&dir.join("man"))?;
    run_quietly(dir, Command::new(binary).args(["man-pages", "man"]))
}
