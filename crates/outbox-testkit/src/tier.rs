//! Sizes the suites' workloads.

/// Selects the workload for the tier that `cargo xtask test` runs. Anywhere else, as in a user's project, the suites
/// run in full.
pub(crate) fn workload<T>(quick: T, ci: T, full: T) -> T {
    match std::env::var("OUTBOX_TEST_TIER").as_deref() {
        Ok("default") => quick,
        Ok("ci") => ci,
        _ => full,
    }
}
