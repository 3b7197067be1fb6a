//! Drops privileges for servers that refuse to run as root.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::{Result, ServiceError};

/// The UID and GID of `nobody`. PostgreSQL refuses to run as root, so it runs as this user when the tests run as root.
const NOBODY: u32 = 65_534;

/// Whether this process runs as root.
#[must_use]
pub fn is_root() -> bool {
    // `std` has no `geteuid`, but POSIX makes the effective user the owner of a new pipe.
    let pipe = std::io::pipe().and_then(|(reader, _writer)| fs::File::from(OwnedFd::from(reader)).metadata());
    pipe.is_ok_and(|pipe| pipe.uid() == 0)
}

/// Runs the command as `nobody` if this process is root. `std` also drops the supplementary groups.
pub fn unprivileged(command: &mut Command) -> &mut Command {
    if is_root() { command.uid(NOBODY).gid(NOBODY) } else { command }
}

/// Restricts a directory to its owner, and makes `nobody` the owner if this process is root.
pub(crate) fn chown_unprivileged(path: &Path) -> Result<()> {
    let given = fs::set_permissions(path, fs::Permissions::from_mode(0o700))
        .and_then(|()| if is_root() { std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)) } else { Ok(()) });
    given.map_err(|error| {
        ServiceError::with_context(&format!("can't set the owner and permissions of {}", path.display()), error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::run;

    #[test]
    fn is_root_agrees_with_id() {
        assert_eq!(is_root(), run(Command::new("id").arg("-u")).unwrap().stdout == b"0\n");
    }
}
