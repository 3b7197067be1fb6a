//! The ledger: a file in which tests record service use and conformance results for `cargo xtask test`.

use std::io::Write;

/// Names the ledger file. Tests append the services that they used or skipped, and conformance checks append their
/// results. `cargo xtask test` prints a summary.
pub const LEDGER_VARIABLE: &str = "OUTBOX_TEST_LEDGER";

/// The first field of the lines that [`note_check`] writes. Other lines start with the name of a service.
pub const CHECK: &str = "check";

/// Records the result of a conformance check for one package and variant. `remarks` lists the capabilities not tested.
///
/// # Panics
/// Panics if [`LEDGER_VARIABLE`] names a file that cannot be written.
pub fn note_check(package: &str, variant: &str, check: &str, result: &str, remarks: &[String]) {
    append(&[CHECK, package, variant, check, result, &remarks.join("; ")]);
}

/// Appends one line to the ledger if [`LEDGER_VARIABLE`] is set.
pub(crate) fn append(fields: &[&str]) {
    let Some(path) = std::env::var_os(LEDGER_VARIABLE) else { return };
    let line = format!("{}\n", fields.join("\t"));
    let written = std::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&path)
        .and_then(|mut file| file.write_all(line.as_bytes()));
    if let Err(error) = written {
        panic!("{LEDGER_VARIABLE} is set to {}, which can't be written: {error}", path.display());
    }
}
