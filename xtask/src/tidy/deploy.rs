//! Checks the systemd unit with `systemd-analyze`, if that is installed. The other files in `deploy` are covered by the
//! relay's `tests/it/cli/deploy.rs` and `kubernetes.rs`.

use std::fs;
use std::process::Command;

use outbox_services::process::private_dir;

use super::Finding;
use crate::Outcome;
use crate::cargo::{has_program, output, root};

const UNIT: &str = "outbox-relay.service";

/// The limit on the unit's exposure score in `systemd-analyze security`, on a scale of 0 to 100. The unit scores 12.
const MAX_EXPOSURE: &str = "--threshold=15";

pub(super) fn check(findings: &mut Vec<Finding>) -> Outcome {
    if has_program("systemd-analyze") {
        let place = format!("deploy/systemd/{UNIT}");
        let unit = fs::read_to_string(root().join(&place)).map_err(|error| format!("can't read {place}: {error}"))?;
        let remedy = "fix the unit; systemd.exec(5) documents the settings";
        findings.extend(analyze(&unit)?.into_iter().map(|problem| Finding::new(&place, problem, remedy)));
    } else {
        println!("not checked: deploy/systemd (`systemd-analyze` is not installed)");
    }
    Ok(())
}

/// Returns the problems that `systemd-analyze` reports for a unit file.
fn analyze(unit: &str) -> Outcome<Vec<String>> {
    let dir = private_dir("outbox-tidy").map_err(|error| error.to_string())?;
    let copy = dir.join(UNIT);
    // Substitute an executable that exists, so that the relay does not have to be installed.
    let written = fs::write(&copy, unit.replace("=/usr/local/bin/outbox-relay ", "=/bin/true "));
    written.map_err(|error| format!("can't write {}: {error}", copy.display()))?;
    let checks: [&[&str]; 2] =
        [&["verify", "--man=no", "--recursive-errors=no"], &["security", "--offline=true", "--no-pager", MAX_EXPOSURE]];
    let results = checks.map(|arguments| output(Command::new("systemd-analyze").args(arguments).arg(&copy)));
    fs::remove_dir_all(&dir).map_err(|error| format!("can't remove {}: {error}", dir.display()))?;
    Ok(results.into_iter().filter_map(Result::err).collect())
}

#[cfg(test)]
mod on_systemd {
    use super::*;

    #[test]
    fn reports_misspelled_and_missing_hardening_options() {
        let missing = || outbox_services::ServiceError::new("it is not on the PATH");
        outbox_services::require("systemd-analyze", has_program("systemd-analyze").then_some(()).ok_or_else(missing));
        let unit = fs::read_to_string(root().join("deploy/systemd").join(UNIT)).unwrap();
        let problems = |from: &str, to: &str| analyze(&unit.replace(from, to)).unwrap();
        assert_eq!(problems("", ""), Vec::<String>::new());
        assert!(problems("LockPersonality", "LockPersonalty")[0].contains("LockPersonalty"));
        assert_eq!(problems("DynamicUser=yes", "").len(), 1);
    }
}
