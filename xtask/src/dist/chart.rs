//! Packages the Helm chart with a release's image as its default.

use std::path::Path;
use std::process::Command;

use outbox_services::install;

use super::{VERSION, files};
use crate::cargo::{output, root};
use crate::{Outcome, error_text, progress};

/// The line of `values.yaml` that names an image built from source.
const LOCAL_IMAGE: &str = "\n  repository: outbox-relay\n";

/// Writes the package and its checksum to `destination`. `image` has no tag, and `staging` is overwritten.
pub(super) fn pack(image: &str, staging: &Path, destination: &Path) -> Outcome {
    files::empty_dir(staging)?;
    output(Command::new("cp").arg("-R").arg(root().join("deploy/helm/.")).arg(staging))?;
    let values = staging.join("values.yaml");
    files::write(&values, &files::read(&values)?.replace(LOCAL_IMAGE, &format!("\n  repository: {image}\n")))?;

    let [helm, _] = install::kubernetes_tools(&progress).map_err(error_text)?;
    output(Command::new(&helm).arg("package").arg(staging).arg("--destination").arg(destination))?;

    let name = format!("outbox-relay-{VERSION}.tgz");
    let package = destination.join(&name);
    let mut template = Command::new(&helm);
    template.args(["template", "--set=provision.enabled=true", "--set=config=[[route]]"]).arg(&package);
    check_images(&output(&mut template)?, &format!("{image}:{VERSION}"))?;
    println!("{} runs {image}:{VERSION}", package.display());

    files::write_checksums(destination, &name, &[&name])
}

/// Checks that every container in the rendered manifests runs the `expected` image.
fn check_images(manifests: &str, expected: &str) -> Outcome {
    let values = manifests.lines().filter_map(|line| line.trim().strip_prefix("image: "));
    let images: Vec<&str> = values.map(|value| value.trim_matches('"')).collect();
    if images.is_empty() || images.iter().any(|image| *image != expected) {
        return Err(format!("the packaged chart runs {images:?} instead of {expected}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_other_image_is_rejected() {
        assert_eq!(check_images("  image: \"a:1\"\n  image: a:1\n", "a:1"), Ok(()));
        assert!(check_images("  image: \"a:1\"\n  image: \"b:1\"\n", "a:1").is_err());
        assert!(check_images("kind: Job\n", "a:1").is_err());
    }
}

#[cfg(test)]
mod on_helm {
    use outbox_services::process::{Guard, private_dir};
    use outbox_services::require;

    use super::*;

    #[test]
    fn package_defaults_to_the_released_image() {
        let [helm, _] = require("helm", install::kubernetes_tools(&progress));
        let dir = private_dir("outbox-chart").unwrap();
        let _guard = Guard::new(&dir).unwrap();

        pack("registry.example.com:5000/team/relay", &dir.join("staging"), &dir).unwrap();

        let package = dir.join(format!("outbox-relay-{VERSION}.tgz"));
        let values = output(Command::new(helm).args(["show", "values"]).arg(package)).unwrap();
        assert!(values.contains("\n  repository: registry.example.com:5000/team/relay\n"), "{values}");
    }
}
