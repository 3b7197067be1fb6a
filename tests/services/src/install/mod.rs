//! Locates servers and tools, or downloads them without root.
//!
//! Downloads use the installed package managers (`apt-get`, `micromamba`, `mvn`, `pip`, `npm`) with their configured
//! sources, and are cached in [`base_dir`]. Nothing is installed system-wide, and no package script starts a server.

mod cargo_tools;

use std::path::{Path, PathBuf};

pub use self::cargo_tools::{cargo_tool, nextest};
pub use crate::cache::{base_dir, make_base_dir};
pub use crate::kafka::download::download as kafka;
use crate::packages::{conda, debian, python};
pub use crate::postgres::download::{POSTGRES_MAJORS, any_postgres, distribution_postgres, pgbouncer, postgres};
use crate::process::{children, on_path};
pub use crate::rabbitmq::download::download as rabbitmq;
use crate::{Result, ServiceError};

/// Returns the path of libfaketime, for clock skew tests. Downloads it with `apt-get` if it is not installed.
///
/// # Errors
/// Fails if it is not installed and cannot be downloaded with `apt-get` and `dpkg`.
pub fn faketime(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let target = make_base_dir()?.join("faketime");
    let library = |root: &Path| {
        let dirs = children(&root.join("usr/lib")).chain([root.join("usr/lib64"), root.join("usr/lib")]);
        dirs.map(|dir| dir.join("faketime/libfaketime.so.1")).find(|path| path.is_file())
    };
    if let Some(found) = library(Path::new("/")).or_else(|| library(&target)) {
        return Ok(found);
    }
    progress("libfaketime: downloading with apt-get");
    debian(&["libfaketime"], &target, |_| Ok(())).map_err(|error| {
        ServiceError::new(format!("libfaketime could not be downloaded (install the package `libfaketime`): {error}"))
    })?;
    library(&target).ok_or_else(|| {
        ServiceError::new(format!("{} has no libfaketime.so.1; the package layout may have changed", target.display()))
    })
}

/// Returns the path of `promtool`, which checks alert rules and metrics. Downloads it with `apt-get` if it is not
/// installed.
///
/// # Errors
/// Fails if it is not installed and cannot be downloaded with `apt-get` and `dpkg`.
pub fn promtool(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let target = make_base_dir()?.join("prometheus");
    let downloaded = target.join("usr/bin/promtool");
    if let Some(found) = on_path("promtool").or_else(|| Some(downloaded.clone()).filter(|file| file.is_file())) {
        return Ok(found);
    }
    progress("promtool: downloading Prometheus with apt-get (about 19 MB)");
    debian(&["prometheus"], &target, |_| Ok(())).map_err(|error| {
        ServiceError::new(format!("promtool could not be downloaded (install the package `prometheus`): {error}"))
    })?;
    Ok(downloaded)
}

/// Downloads the CloudEvents SDK for Python and returns the directory for `PYTHONPATH`. Tests use it as an independent
/// decoder of published messages.
///
/// # Errors
/// Fails if Python 3.15 or newer with pip is not installed, or the download fails.
pub fn cloudevents_sdk(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    python("cloudevents==2.2.0", "about 1 MB", progress)
}

/// Downloads `kubernetes_validate`, which bundles the Kubernetes schemas, and returns the directory for `PYTHONPATH`.
///
/// # Errors
/// Fails if Python with pip is not installed, or the download fails.
pub fn kubernetes_schemas(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    python("kubernetes-validate==1.37.0", "about 23 MB", progress)
}

/// Downloads `maturin`, which packs a binary into a Python wheel, and returns its path.
///
/// # Errors
/// Fails if Python with pip is not installed, or the download fails.
pub fn maturin(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    Ok(python("maturin==1.17.3", "about 10 MB", progress)?.join("bin/maturin"))
}

/// Returns the paths of `helm` and `kubectl`. Downloads them from conda-forge unless both are on the `PATH`.
///
/// # Errors
/// Fails if they are not installed and cannot be downloaded with `micromamba`.
pub fn kubernetes_tools(progress: &dyn Fn(&str)) -> Result<[PathBuf; 2]> {
    tools("kubernetes", ["helm", "kubectl"], &["kubernetes-helm=4", "kubernetes-client=1"], progress)
}

/// Returns the paths of `kube-apiserver` and `etcd`. Downloads them from conda-forge unless both are on the `PATH`.
///
/// # Errors
/// As for [`kubernetes_tools`].
pub fn kubernetes_server(progress: &dyn Fn(&str)) -> Result<[PathBuf; 2]> {
    tools("kubernetes-server", ["kube-apiserver", "etcd"], &["kubernetes-server=1.34", "etcd=3"], progress)
}

/// Returns the path of `docker-compose`, which validates Compose files without a Docker daemon. Downloads it from
/// conda-forge unless it is on the `PATH`.
///
/// # Errors
/// As for [`kubernetes_tools`].
pub fn compose(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let [compose] = tools("compose", ["docker-compose"], &["docker-compose=5"], progress)?;
    Ok(compose)
}

/// Returns the paths of `shellcheck` and `actionlint`. Downloads them from conda-forge unless both are on the `PATH`.
///
/// # Errors
/// As for [`kubernetes_tools`].
pub fn shell_linters(progress: &dyn Fn(&str)) -> Result<[PathBuf; 2]> {
    tools("shell-linters", ["shellcheck", "actionlint"], &["shellcheck=0.11", "actionlint=1.7"], progress)
}

/// Returns the path of `go`. Downloads it from conda-forge unless it is on the `PATH`. An older Go switches to the
/// release that a module requires.
///
/// # Errors
/// As for [`kubernetes_tools`].
pub fn go(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let [go] = tools("go", ["go"], &["go-nocgo=1.26"], progress)?;
    Ok(go)
}

/// Finds `programs` on the `PATH`, or installs `packages` from conda-forge into the cache directory `name`.
fn tools<const N: usize>(
    name: &str,
    programs: [&str; N],
    packages: &[&str],
    progress: &dyn Fn(&str),
) -> Result<[PathBuf; N]> {
    let installed = programs.map(on_path);
    if installed.iter().all(Option::is_some) {
        return Ok(installed.map(Option::unwrap_or_default));
    }
    let target = make_base_dir()?.join(name);
    let downloaded = programs.map(|program| target.join("bin").join(program));
    if downloaded.iter().all(|program| program.is_file()) {
        return Ok(downloaded);
    }
    let wanted = programs.join("` and `");
    progress(&format!("`{wanted}`: downloading with micromamba"));
    conda(packages, &target).map_err(|error| {
        ServiceError::new(format!(
            "`{wanted}` could not be downloaded (install micromamba, or put them on the PATH): {error}"
        ))
    })?;
    Ok(downloaded)
}
