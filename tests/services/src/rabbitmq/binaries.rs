//! Locates RabbitMQ and its Erlang runtime.

use std::path::{Path, PathBuf};

use super::URL_VARIABLE;
use crate::process::{children, homebrew, installed};
use crate::{Result, ServiceError, cache};

/// The version installed from conda-forge.
pub const VERSION: &str = "4.2.5";

/// The environment variable that selects an installation: a conda prefix, or a tree containing `usr/lib/rabbitmq` and
/// `usr/lib/erlang`.
pub const ROOT_VARIABLE: &str = "OUTBOX_TEST_RABBITMQ_ROOT";

/// The paths of a RabbitMQ installation and its Erlang runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binaries {
    /// The directory with the upstream `rabbitmq-server` and `rabbitmqctl` scripts. The distribution's wrapper scripts
    /// require a specific user.
    pub sbin: PathBuf,
    /// The directory that contains `erl`.
    pub erlang_bin: PathBuf,
    /// The `epmd` executable.
    pub epmd: PathBuf,
}

impl Binaries {
    /// Searches [`ROOT_VARIABLE`], the conda-forge download, the system packages, the Debian download, and the `PATH`
    /// and Homebrew, in that order.
    ///
    /// # Errors
    /// Fails if no installation is found.
    pub fn find() -> Result<Self> {
        let roots = [
            std::env::var_os(ROOT_VARIABLE).map(PathBuf::from),
            Some(conda_prefix()),
            Some(PathBuf::from("/")),
            Some(cache::base_dir().join("rabbitmq")),
        ];
        roots.into_iter().flatten().find_map(|root| Self::in_root(&root)).or_else(Self::standalone).ok_or_else(|| {
            ServiceError::new(format!(
                "RabbitMQ is not installed: set {URL_VARIABLE} to a running broker, or install `rabbitmq-server`, \
                 or run `cargo xtask services up`"
            ))
        })
    }

    /// Returns the server version, for example `4.2.5`, or `unknown` if the release has no `plugins` directory.
    #[must_use]
    pub fn version(&self) -> String {
        let version = children(&self.sbin.with_file_name("plugins")).find_map(|plugin| {
            let version = plugin.file_name()?.to_str()?.strip_prefix("rabbit_common-")?;
            Some(version.trim_end_matches(".ez").to_owned())
        });
        version.unwrap_or_else(|| "unknown".to_owned())
    }

    fn in_root(root: &Path) -> Option<Self> {
        let lib = ["usr/lib", "lib"].into_iter().map(|lib| root.join(lib)).find(|lib| lib.join("rabbitmq").is_dir())?;
        // Debian nests the release in a versioned directory; conda-forge does not.
        let mut releases = children(&lib.join("rabbitmq/lib")).chain([lib.join("rabbitmq")]);
        let release = releases.find(|release| release.join("sbin/rabbitmq-server").is_file())?;
        [lib.join("erlang"), root.join("usr/lib64/erlang")]
            .iter()
            .find_map(|erlang| Self::with_erlang(&release, erlang))
    }

    /// Finds an upstream release, which is how Homebrew installs RabbitMQ, and a separate Erlang.
    fn standalone() -> Option<Self> {
        let home = |program: PathBuf| Some(program.canonicalize().ok()?.parent()?.parent()?.to_owned());
        let release = installed("rabbitmq-server").filter_map(home).find(|release| release.join("plugins").is_dir())?;
        // Homebrew does not link Erlang into `bin` while RabbitMQ depends on an older version.
        let unlinked = homebrew("opt").flat_map(|opt| children(&opt)).map(|formula| formula.join("lib/erlang"));
        installed("erl").filter_map(home).chain(unlinked).find_map(|erlang| Self::with_erlang(&release, &erlang))
    }

    fn with_erlang(release: &Path, erlang: &Path) -> Option<Self> {
        let erlang_bin = Some(erlang.join("bin")).filter(|bin| bin.join("erl").is_file())?;
        let epmd = children(erlang).map(|dir| dir.join("bin/epmd")).find(|epmd| epmd.is_file())?;
        Some(Self { sbin: release.join("sbin"), erlang_bin, epmd })
    }
}

/// The location of the conda-forge download.
pub(super) fn conda_prefix() -> PathBuf {
    cache::base_dir().join(format!("rabbitmq-{VERSION}"))
}
