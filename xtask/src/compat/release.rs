//! The earlier releases, their source code and the cache of the files built from it.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use crate::Outcome;
use crate::cargo::{bin_dir, cargo, execute, root};

pub(super) struct Release {
    pub(super) version: &'static str,
    commit: &'static str,
    /// A filter for the tests in `crates` that run this release's programs.
    pub(super) tests: &'static str,
    pub(super) has_consumer: bool,
    /// Whether the end-to-end tests run this release too. They need queued destinations and `[source]`.
    pub(super) runs_end_to_end: bool,
}

pub(super) const RELEASES: [Release; 9] = [
    Release {
        version: "0.1.0",
        commit: "e82dd5c",
        tests: "test(/::released_relay_shares_/)",
        has_consumer: false,
        runs_end_to_end: false,
    },
    Release {
        version: "0.1.1",
        commit: "1d55605",
        tests: "test(/::released_relay_/)",
        has_consumer: false,
        runs_end_to_end: false,
    },
    Release {
        version: "0.1.2",
        commit: "5c12a259",
        tests: "test(/(^|::)released::/)",
        has_consumer: true,
        runs_end_to_end: false,
    },
    Release {
        version: "0.1.3",
        commit: "495ec0b8",
        tests: "test(/(^|::)released::/)",
        has_consumer: true,
        runs_end_to_end: false,
    },
    Release {
        version: "0.1.4",
        commit: "080a5949",
        tests: "test(/(^|::)released::/)",
        has_consumer: true,
        runs_end_to_end: true,
    },
    Release {
        version: "0.1.5",
        commit: "32f59e59",
        tests: "test(/(^|::)released::/)",
        has_consumer: true,
        runs_end_to_end: true,
    },
    Release {
        version: "0.1.6",
        commit: "7bd917e3",
        tests: "test(/(^|::)released::/)",
        has_consumer: true,
        runs_end_to_end: true,
    },
    Release {
        version: "0.1.7",
        commit: "b61f88f3",
        tests: "test(/(^|::)released::/)",
        has_consumer: true,
        runs_end_to_end: true,
    },
    Release {
        version: "0.1.8",
        commit: "259e164c",
        tests: "test(/(^|::)released::/)",
        has_consumer: true,
        runs_end_to_end: true,
    },
];

impl Release {
    /// Returns a directory of files built from this release. `inputs` is everything else that they depend on.
    ///
    /// Unless the directory is cached, calls `build` with a checkout of the release and an empty directory to fill.
    pub(super) fn cached(&self, inputs: &str, build: impl FnOnce(&Path, &Path) -> Outcome) -> Outcome<PathBuf> {
        let mut hasher = DefaultHasher::new();
        (self.commit, inputs).hash(&mut hasher);
        let cached = work_dir().join(format!("{}-{:016x}", self.version, hasher.finish()));
        if !cached.is_dir() {
            let staging = work_dir().join("staging");
            recreate_dir(&staging)?;
            build(&self.check_out()?, &staging)?;
            fs::rename(&staging, &cached).map_err(failed("create", &cached))?;
        }
        Ok(cached)
    }

    /// All releases share one checkout, so that Git gives each file that differs a new modification time. Cargo relies
    /// on that to tell 0.1.0 from 0.1.1, whose manifests have the same version.
    fn check_out(&self) -> Outcome<PathBuf> {
        let checkout = work_dir().join("checkout");
        if !checkout.join(".git").is_dir() {
            execute(Command::new("git").args(["clone", "--quiet", "--no-checkout"]).arg(root()).arg(&checkout))?;
        }
        // `--git-dir` keeps Git from falling back to the enclosing repository.
        let git = |arguments: &[&str]| {
            execute(
                Command::new("git").args(["--git-dir=.git", "--work-tree=."]).args(arguments).current_dir(&checkout),
            )
        };
        // The repository may have moved since it was cloned.
        git(&["fetch", "--quiet", &root().to_string_lossy()])?;
        git(&["checkout", "--quiet", "--force", self.commit])?;
        git(&["clean", "--quiet", "--force", "-d"])?;
        Ok(checkout)
    }
}

/// Holds the checkout, the target directories and the cache.
pub(super) fn work_dir() -> PathBuf {
    bin_dir().with_file_name("compat")
}

/// A Cargo command that builds `workspace` into `target`, without debug information or incremental state.
pub(super) fn build_command(arguments: &[&str], workspace: &Path, target: &Path) -> Command {
    let mut command = cargo(arguments);
    command.arg("--locked").arg("--target-dir").arg(target).current_dir(workspace);
    command.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
    command
}

pub(super) fn recreate_dir(dir: &Path) -> Outcome {
    if dir.exists() {
        fs::remove_dir_all(dir).map_err(failed("remove", dir))?;
    }
    fs::create_dir_all(dir).map_err(failed("create", dir))
}

pub(super) fn copy(name: &str, from: &Path, to: &Path) -> Outcome {
    let file = from.join(name);
    fs::copy(&file, to.join(name)).map(|_| ()).map_err(failed("copy", &file))
}

pub(super) fn failed(action: &str, path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("can't {action} {}: {error}", path.display())
}
