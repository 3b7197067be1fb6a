//! Lints the programs for Hibernate, Django, SQLAlchemy and Debezium. They rarely change, and their tools are slow.

use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::process::Command;

use outbox_services::{debezium, drivers, orms};

use crate::cargo::{bin_dir, output, root};
use crate::{Outcome, error_text, progress};

const ADOPT_WRITERS: &str = "tests/it/adopt/writers";
const DELIVERY_WRITERS: &str = "tests/it/delivery/writers";
const HIBERNATE_FILTER: &str = "examples/producers/SkipOutbox.java";
const PROJECTS: &str = "tests/it/frameworks/projects";

/// Holds the Debezium program, and the tools' versions and options.
const SERVICES: &str = "tests/services/src";

/// Everything that the result depends on.
const INPUTS: [&str; 6] = [ADOPT_WRITERS, DELIVERY_WRITERS, HIBERNATE_FILTER, PROJECTS, SERVICES, file!()];

/// Lints the programs, unless they have passed in this target directory and have not changed since.
pub(super) fn lint() -> Outcome {
    let fingerprint = fingerprint()?;
    let stamp = bin_dir().join("lint-frameworks.passed");
    if fs::read_to_string(&stamp).is_ok_and(|passed| passed == fingerprint) {
        println!("nothing has changed since the last pass; delete {} to lint again", stamp.display());
        return Ok(());
    }

    lint_programs().map_err(error_text)?;
    fs::write(&stamp, fingerprint).map_err(|error| format!("can't write {}: {error}", stamp.display()))
}

/// Hashes the names and contents of the inputs.
fn fingerprint() -> Outcome<String> {
    let mut git = Command::new("git");
    git.args(["ls-files", "--cached", "--others", "--exclude-standard"]).args(INPUTS).current_dir(root());

    let mut hasher = DefaultHasher::new();
    for path in output(&mut git)?.lines() {
        path.hash(&mut hasher);
        // Git lists a deleted file until the deletion is staged.
        fs::read(root().join(path)).ok().hash(&mut hasher);
    }
    Ok(hasher.finish().to_string())
}

fn lint_programs() -> outbox_services::Result<()> {
    let classes = bin_dir().join("classes");
    debezium::lint()?;

    let writers = root().join(ADOPT_WRITERS);
    orms::compile_with_hibernate(&writers.join("HibernateWriter.java"), &classes, &progress)?;
    orms::check_django_types(&writers.join("django_writer.py"), &progress)?;

    orms::compile_with_hibernate(&root().join(HIBERNATE_FILTER), &classes, &progress)?;
    drivers::lint_python(&root().join(PROJECTS), &progress)?;

    let writers = root().join(DELIVERY_WRITERS);
    orms::compile_with_hibernate(&writers.join("OrderWriter.java"), &classes, &progress)?;
    orms::check_sqlalchemy(&writers.join("order_writer.py"), &progress)
}
