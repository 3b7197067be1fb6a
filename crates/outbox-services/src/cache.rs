//! The download cache, and atomic installation into it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::process::is_root;
use crate::{Result, ServiceError};

/// Returns the directory for downloads and the state of `cargo xtask services`, normally `target/services`.
///
/// When the tests run as root, PostgreSQL runs as another user, who needs access to its binaries. If other users cannot
/// traverse the workspace path (under `/root`, for example), the directory is `outbox-services` in the system's
/// temporary directory instead.
#[must_use]
pub fn base_dir() -> PathBuf {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let workspace = workspace.canonicalize().unwrap_or(workspace);
    let is_traversable = |dir: &Path| fs::metadata(dir).is_ok_and(|found| found.mode() & 0o001 != 0);
    if !is_root() || workspace.ancestors().all(is_traversable) {
        workspace.join("target/services")
    } else {
        std::env::temp_dir().join("outbox-services")
    }
}

/// Creates [`base_dir`]. As root, rejects a directory owned by another user, because programs in it are executed.
///
/// # Errors
/// Fails if the directory cannot be created or has another owner.
pub fn make_base_dir() -> Result<PathBuf> {
    let dir = base_dir();
    let shown = dir.display();
    fs::create_dir_all(&dir).map_err(|error| ServiceError::with_context(&format!("can't create {shown}"), error))?;
    let owner = |path: &Path| fs::metadata(path).map(|found| found.uid()).ok();
    if is_root() && owner(&dir) != Some(0) {
        return Err(ServiceError::new(format!("{shown} belongs to another user; remove it")));
    }
    Ok(dir)
}

/// Creates an empty directory, removing any existing one.
pub(crate) fn recreate_dir(path: &Path) -> Result<PathBuf> {
    remove(path)?;
    fs::create_dir_all(path)
        .map_err(|error| ServiceError::with_context(&format!("can't create {}", path.display()), error))?;
    Ok(path.to_owned())
}

/// Returns a temporary path next to `target`. It includes the PID, because two processes may download concurrently.
pub(crate) fn staging_path(target: &Path) -> PathBuf {
    target.with_extension(format!("part-{}", std::process::id()))
}

/// Atomically renames a completed download to its final path.
pub(crate) fn move_into_place(from: &Path, to: &Path) -> Result<()> {
    match fs::rename(from, to) {
        // Another process completed the same download first.
        Err(_) if to.is_dir() => Ok(()),
        Err(error) => Err(ServiceError::with_context(&format!("can't move into {}", to.display()), error)),
        Ok(()) => Ok(()),
    }
}

/// Removes a directory and its contents, if it exists.
pub(crate) fn remove(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(ServiceError::with_context(&format!("can't remove {}", path.display()), error))
        }
        _ => Ok(()),
    }
}
