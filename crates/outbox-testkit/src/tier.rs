//! Sizes the suites' workloads. `outbox_fixtures::tier` does the same for tests, but that crate depends on this one.

/// Selects the workload for `cargo xtask test` without a tier, with `--ci` or with `--full`.
pub(crate) fn workload<T>(quick: T, ci: T, full: T) -> T {
    if std::env::var_os("OUTBOX_TEST_FULL").is_some() {
        full
    } else if std::env::var_os("OUTBOX_TEST_CI").is_some() {
        ci
    } else {
        quick
    }
}
