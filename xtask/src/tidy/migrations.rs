//! Checks the migrations symlink, that each migration has a down script, and that released migrations are unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Finding;
use crate::Outcome;
use crate::cargo::{has_program, output, root};

const LINK: &str = "crates/outbox-pg/migrations";
const FROZEN: &str = "migrations/FROZEN";

pub(super) fn check(findings: &mut Vec<Finding>) -> Outcome {
    if link_target(&root().join(LINK)).as_deref() != Some(Path::new("../../migrations")) {
        let remedy = "restore it with `ln -s ../../migrations crates/outbox-pg/migrations`";
        findings.push(Finding::new(LINK, "is not a link to ../../migrations", remedy));
    }
    let mut sums = BTreeMap::new();
    for name in names()? {
        let path = format!("migrations/{name}");
        if let Some(stem) = name.strip_suffix(".up.sql")
            && !root().join(format!("migrations/{stem}.down.sql")).is_file()
        {
            findings.push(Finding::new(&path, "has no down migration", "add the matching .down.sql file"));
        }
        if name.ends_with(".sql") {
            let (program, options): (_, &[&str]) =
                if has_program("sha256sum") { ("sha256sum", &[]) } else { ("shasum", &["-a", "256"]) };
            let sum = output(Command::new(program).args(options).arg(root().join(&path)))?;
            sums.insert(name, sum.split_whitespace().next().unwrap_or_default().to_owned());
        }
    }
    match fs::read_to_string(root().join(FROZEN)) {
        Ok(frozen) => findings.extend(changed(&frozen, &sums)),
        Err(error) => findings.push(Finding::new(
            FROZEN,
            format!("can't be read ({error})"),
            "restore it: it lists the sha256 and name of each released migration",
        )),
    }
    Ok(())
}

/// With `core.symlinks=false`, Git checks out a symlink as a file that contains its target.
fn link_target(link: &Path) -> Option<PathBuf> {
    fs::read_link(link).or_else(|_| fs::read_to_string(link).map(PathBuf::from)).ok()
}

fn names() -> Outcome<Vec<String>> {
    let entries =
        fs::read_dir(root().join("migrations")).map_err(|error| format!("can't read migrations/: {error}"))?;
    let mut names: Vec<String> = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into()).collect();
    names.sort();
    Ok(names)
}

/// Reports released migrations that are missing or changed. Lines of `frozen` are `<sha256> <name>`; `#` starts a
/// comment.
fn changed(frozen: &str, sums: &BTreeMap<String, String>) -> Vec<Finding> {
    const REMEDY: &str = "databases have already applied it: restore the file and write a new migration";
    let mut findings = Vec::new();
    for (number, line) in frozen.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        let place = format!("{FROZEN}:{}", number + 1);
        match line.split_once(char::is_whitespace) {
            Some((sum, name)) if sums.get(name.trim()).is_some_and(|found| found == sum) => {}
            Some((_, name)) => {
                findings.push(Finding::new(place, format!("`{}` has changed since its release", name.trim()), REMEDY));
            }
            None => findings.push(Finding::new(place, "is not `<sha256>  <name>`", "write it as sha256sum prints it")),
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use outbox_services::process::{Guard, private_dir, run};

    use super::*;

    #[test]
    fn checkout_with_crlf_and_without_symlinks_has_the_same_migrations() {
        let dir = private_dir("outbox-checkout-test").unwrap();
        let _guard = Guard::new(&dir).unwrap();
        let git = |work_tree: &Path, arguments: &[&str]| {
            let mut git = Command::new("git");
            git.arg("--git-dir").arg(dir.join("git")).arg("--work-tree").arg(work_tree).current_dir(work_tree);
            run(git.args(["-c", "core.autocrlf=true", "-c", "core.symlinks=false"]).args(arguments)).unwrap();
        };
        let checkout = dir.join("checkout");
        fs::create_dir(&checkout).unwrap();
        git(&checkout, &["init"]);
        git(root(), &["add", ".gitattributes", "migrations", LINK, "crates/outbox-pg/build.rs"]);
        git(&checkout, &["checkout-index", "--all"]);
        assert!(checkout.join(LINK).is_file());
        assert_eq!(link_target(&checkout.join(LINK)), link_target(&root().join(LINK)));

        let package = checkout.join("crates/outbox-pg");
        run(Command::new("rustc").arg(package.join("build.rs")).arg("--out-dir").arg(&dir)).unwrap();
        let printed = output(Command::new(dir.join("build")).current_dir(&package)).unwrap();
        let found = printed.lines().find_map(|line| line.strip_prefix("cargo::rustc-env=MIGRATIONS_DIR=")).unwrap();

        for name in names().unwrap() {
            let released = fs::read_to_string(root().join("migrations").join(&name)).unwrap();
            assert_eq!(fs::read_to_string(package.join(found).join(&name)).unwrap(), released, "{name}");
        }
    }

    #[test]
    fn reports_changed_or_missing_released_migrations() {
        let sums = [("a.sql".to_owned(), "11".to_owned())].into();
        assert_eq!(changed("# none yet\n\n11  a.sql\n", &sums), []);
        assert_eq!(changed("12  a.sql\n", &sums).len(), 1);
        assert_eq!(changed("11  gone.sql\n", &sums).len(), 1);
        assert_eq!(changed("nonsense\n", &sums)[0].place, "migrations/FROZEN:1");
    }
}
