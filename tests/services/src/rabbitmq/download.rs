//! Downloads RabbitMQ and its Erlang runtime.

use std::fs;
use std::path::{Path, PathBuf};

use super::binaries::{Binaries, ROOT_VARIABLE, VERSION, conda_prefix};
use crate::cache::make_base_dir;
use crate::packages::{conda, debian};
use crate::{Result, ServiceError};

/// The Debian packages of Erlang that RabbitMQ needs, without the prefix `erlang-`.
const ERLANG_PACKAGES: [&str; 17] = [
    "base",
    "asn1",
    "crypto",
    "eldap",
    "ftp",
    "inets",
    "mnesia",
    "os-mon",
    "parsetools",
    "public-key",
    "runtime-tools",
    "snmp",
    "ssl",
    "syntax-tools",
    "tftp",
    "tools",
    "xmerl",
];

/// Installs RabbitMQ 4 from conda-forge, unless version 4 is present or [`ROOT_VARIABLE`] is set.
///
/// If that fails, it falls back to any installed version and then to the Debian package (3.10 on Debian 12).
/// Returns the root of the installation.
///
/// # Errors
/// Fails if RabbitMQ is not installed and neither `micromamba` nor `apt-get` can download it.
pub fn download(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let sbin = find_or_download(progress)?.sbin;
    let root_of = |lib: &str| sbin.ancestors().find(|root| sbin.starts_with(root.join(lib)));
    Ok(root_of("usr/lib/rabbitmq").or_else(|| root_of("lib/rabbitmq")).unwrap_or(&sbin).to_owned())
}

fn find_or_download(progress: &dyn Fn(&str)) -> Result<Binaries> {
    let installed = Binaries::find();
    let is_explicit = std::env::var_os(ROOT_VARIABLE).is_some();
    if installed.as_ref().is_ok_and(|found| is_explicit || found.version().starts_with("4.")) {
        return installed;
    }
    let base = make_base_dir()?;
    progress(&format!("RabbitMQ {VERSION}: downloading with micromamba"));
    match conda(&[&format!("rabbitmq-server={VERSION}")], &conda_prefix()) {
        Ok(()) => return Binaries::find(),
        Err(error) => progress(&format!("RabbitMQ: {error}\nRabbitMQ: falling back to the Debian package")),
    }
    if installed.is_ok() {
        return installed;
    }
    let target = base.join("rabbitmq");
    let erlang = ERLANG_PACKAGES.map(|package| format!("erlang-{package}"));
    let packages: Vec<&str> = std::iter::once("rabbitmq-server").chain(erlang.iter().map(String::as_str)).collect();
    progress("RabbitMQ: downloading RabbitMQ and Erlang with apt-get (about 34 MB)");
    debian(&packages, &target, |root| relocate_erlang(root, &target)).map_err(|error| {
        let advice = "install micromamba or `rabbitmq-server`, or set OUTBOX_TEST_AMQP_URL to a running broker";
        ServiceError::new(format!("RabbitMQ could not be downloaded ({advice}): {error}"))
    })?;
    Binaries::find()
}

/// Rewrites Debian's absolute installation path in Erlang's start scripts to point into `target`.
fn relocate_erlang(root: &Path, target: &Path) -> Result<()> {
    let erlang = root.join("usr/lib/erlang");
    let moved = target.join("usr/lib/erlang");
    let mut bins = vec![erlang.join("bin")];
    let entries = fs::read_dir(&erlang)
        .map_err(|error| ServiceError::with_context("can't read the unpacked Erlang directory", error))?;
    for entry in entries.flatten() {
        if entry.file_name().to_string_lossy().starts_with("erts-") {
            bins.push(entry.path().join("bin"));
        }
    }
    for script in bins.iter().flat_map(|bin| [bin.join("erl"), bin.join("start")]) {
        // Only some of these exist as scripts; `start` is absent from newer packages.
        let Ok(text) = fs::read_to_string(&script) else { continue };
        let text = text.replace("/usr/lib/erlang", &moved.to_string_lossy());
        fs::write(&script, text)
            .map_err(|error| ServiceError::with_context(&format!("can't change {}", script.display()), error))?;
    }
    Ok(())
}
