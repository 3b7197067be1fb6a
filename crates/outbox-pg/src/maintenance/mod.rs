//! Periodic jobs: retention and metrics sampling.

pub mod retention;
pub(crate) mod sampler;
