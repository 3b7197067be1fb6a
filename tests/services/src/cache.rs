//! The download cache, and atomic installation into it.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::process::{is_root, wait_until};
use crate::{Result, ServiceError};

/// The holder of a lock may be downloading on a slow connection.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15 * 60);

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

/// Returns where to cache data that the program at `source` generates. Another build of it gets another directory.
pub(crate) fn template_dir(label: &str, source: &Path) -> Result<PathBuf> {
    let templates = make_base_dir()?.join("templates");
    fs::create_dir_all(&templates)
        .map_err(|error| ServiceError::with_context("can't create the template directory", error))?;

    let modified = fs::metadata(source).and_then(|found| found.modified());
    let modified =
        modified.map_err(|error| ServiceError::with_context(&format!("can't inspect {}", source.display()), error))?;
    let mut build = DefaultHasher::new();
    (source, modified).hash(&mut build);
    Ok(templates.join(format!("{label}-{:x}", build.finish())))
}

/// Creates an empty directory, removing any existing one.
pub(crate) fn recreate_dir(path: &Path) -> Result<PathBuf> {
    remove(path)?;
    fs::create_dir_all(path)
        .map_err(|error| ServiceError::with_context(&format!("can't create {}", path.display()), error))?;
    Ok(path.to_owned())
}

/// Returns a unique temporary path next to `target`. Processes and threads may download concurrently.
pub(crate) fn staging_path(target: &Path) -> PathBuf {
    unique_path(target, "part")
}

/// Returns a unique path next to `target` whose extension starts with `label`.
pub(crate) fn unique_path(target: &Path, label: &str) -> PathBuf {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    target.with_extension(format!("{label}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)))
}

/// Creates the directory `target` atomically: `fill` writes to a temporary directory, which is removed on failure.
pub(crate) fn populate<T>(target: &Path, fill: impl FnOnce(&Path) -> Result<T>) -> Result<()> {
    let work = recreate_dir(&staging_path(target))?;
    fill(&work).and_then(|_| move_into_place(&work, target)).and(remove(&work))
}

/// Excludes other threads and processes that lock the same name, until the file is dropped.
pub(crate) fn lock(name: &str) -> Result<fs::File> {
    let path = make_base_dir()?.join(format!("{name}.lock"));
    let operation = format!("can't lock {}", path.display());
    let file = fs::File::create(&path).map_err(|error| ServiceError::with_context(&operation, error))?;
    // A file system that does not support locks must not prevent downloads.
    if wait_until(LOCK_TIMEOUT, || !matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock))) {
        return Ok(file);
    }
    Err(ServiceError::with_context(&operation, "another download has not finished"))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::private_dir;

    #[test]
    fn failed_and_overlapping_downloads_leave_one_complete_directory() {
        let dir = private_dir("outbox-cache-test").unwrap();
        let target = dir.join("tool");
        populate::<()>(&target, |_| Err(ServiceError::new("offline"))).unwrap_err();
        let overlapping = |slow: &Path| {
            populate(&target, |fast| recreate_dir(&fast.join("fast")))?;
            recreate_dir(&slow.join("slow"))
        };
        populate(&target, overlapping).unwrap();
        assert!(target.join("fast").is_dir() && !target.join("slow").exists());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        remove(&dir).unwrap();
    }
}
