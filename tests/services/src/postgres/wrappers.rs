//! Runs a build of PostgreSQL that was unpacked into the cache, although it expects to be installed.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use crate::cache::populate;
use crate::{Result, ServiceError};

/// Where Debian's builds and the wheel read time zones. No setting or variable overrides it.
const SYSTEM_ZONES: &str = "/usr/share/zoneinfo";

/// Replaces [`SYSTEM_ZONES`] in a program, so it has the same length. The wrapper opens the file descriptor.
const BORROWED_ZONES: &str = "/dev/fd/9//zoneinfo";

/// Whether this system lacks `tzdata`, as a plain container does.
pub(super) fn lacks_time_zones() -> bool {
    !Path::new(SYSTEM_ZONES).join("UTC").is_file()
}

/// The files of an unpacked build.
#[derive(Debug)]
pub(super) struct Unpacked {
    /// The directory that contains `postgres`.
    pub(super) programs: PathBuf,
    /// The directories of libraries that the system may lack.
    pub(super) libraries: Vec<PathBuf>,
    /// The directory whose `zoneinfo` replaces the system's.
    pub(super) zoneinfo_parent: Option<PathBuf>,
}

impl Unpacked {
    /// Creates `target`, with a script in `bin` for each program.
    pub(super) fn wrap(&self, target: &Path) -> Result<()> {
        populate(target, |work| {
            self.write_scripts(&work.join("bin"))
                .map_err(|error| ServiceError::with_context("can't write wrappers for PostgreSQL's programs", error))
        })
    }

    fn write_scripts(&self, scripts: &Path) -> io::Result<()> {
        let mut prelude = "#!/bin/sh\n".to_owned();
        if !self.libraries.is_empty() {
            let libraries: Vec<String> = self.libraries.iter().map(|dir| quoted(dir)).collect();
            prelude += &format!("export LD_LIBRARY_PATH={}\n", libraries.join(":"));
        }
        // Starting with a zone that needs no file would not be enough: sqlx and the migrations select `UTC`.
        if let Some(parent) = &self.zoneinfo_parent {
            redirect_zones(&self.programs.join("initdb"))?;
            redirect_zones(&self.programs.join("postgres"))?;
            prelude += &format!("exec 9<{}\n", quoted(parent));
        }

        fs::create_dir_all(scripts)?;
        for program in fs::read_dir(&self.programs)? {
            let program = program?;
            let script = scripts.join(program.file_name());
            fs::write(&script, format!("{prelude}exec {} \"$@\"\n", quoted(&program.path())))?;
            fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        }
        Ok(())
    }
}

/// Rewrites the path of the time zones inside a program, as conda does with an installation's prefix.
fn redirect_zones(program: &Path) -> io::Result<()> {
    let mut bytes = fs::read(program)?;
    for start in 0..bytes.len() {
        if bytes[start..].starts_with(SYSTEM_ZONES.as_bytes()) {
            bytes[start..start + SYSTEM_ZONES.len()].copy_from_slice(BORROWED_ZONES.as_bytes());
        }
    }
    fs::write(program, bytes)
}

fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::cache::recreate_dir;
    use crate::process::{Guard, private_dir, run};

    #[test]
    fn wrapped_programs_read_the_downloaded_time_zones() {
        let dir = private_dir("outbox-wrapper's test").unwrap();
        let _guard = Guard::new(&dir).unwrap();
        fs::write(recreate_dir(&dir.join("zoneinfo")).unwrap().join("UTC"), "downloaded").unwrap();
        let programs = recreate_dir(&dir.join("programs")).unwrap();
        for name in ["initdb", "postgres"] {
            fs::write(programs.join(name), "#!/bin/sh\ncat /usr/share/zoneinfo/$1\n").unwrap();
            fs::set_permissions(programs.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }

        let unpacked = Unpacked { programs, libraries: Vec::new(), zoneinfo_parent: Some(dir.clone()) };
        unpacked.wrap(&dir.join("copy")).unwrap();

        for name in ["initdb", "postgres"] {
            let output = run(Command::new(dir.join("copy/bin").join(name)).arg("UTC")).unwrap();
            assert_eq!(output.stdout, b"downloaded");
        }
    }
}
