//! Enables every feature that any package of the workspace uses.
//!
//! Cargo resolves features for the selected packages only, so each new selection would compile the dependencies again.
//! `cargo xtask test` therefore adds this package to every selection. It has no test target, so Cargo takes its features
//! into account but builds nothing for it. `cargo xtask tidy` checks that no feature is missing.
