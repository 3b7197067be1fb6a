//! Lays out the build context from which the stage `release` of `deploy/docker/Dockerfile` copies the binaries.

use std::path::Path;

use super::components::LICENCES;
use super::{VERSION, archive, build_dir, files, output_dir};
use crate::Outcome;

/// Each Linux target, and Docker's name for its architecture.
const ARCHITECTURES: [(&str, &str); 2] =
    [("x86_64-unknown-linux-gnu", "amd64"), ("aarch64-unknown-linux-gnu", "arm64")];

/// Adds a directory for each Linux archive that exists. The image has its contents in `/usr/local`.
pub(super) fn lay_out(context: &Path) -> Outcome {
    files::empty_dir(context)?;
    for (target, architecture) in ARCHITECTURES {
        let archive = output_dir().join(format!("outbox-relay-{VERSION}-{target}.tar.gz"));
        if !archive.is_file() {
            println!("linux/{architecture}: left out, because {} does not exist", archive.display());
            continue;
        }

        let unpacked = build_dir().join("unpacked");
        files::empty_dir(&unpacked)?;
        archive::unpack(&archive, &unpacked)?;

        let prefix = context.join(architecture);
        files::copy_into(&prefix.join("bin"), &unpacked.join("outbox-relay"))?;
        for licence in LICENCES {
            files::copy_into(&prefix.join("share/doc/outbox-relay"), &unpacked.join(licence))?;
        }
        println!("linux/{architecture}: {}", prefix.display());
    }
    Ok(())
}
