//! The built-in publishers, which need no broker. [`FanOut`] and [`Transform`] wrap other publishers.

pub(crate) mod fan_out;
mod handler;
mod stdout;
#[cfg(any(feature = "postgres", feature = "traces"))]
pub(crate) mod traced;
mod transform;

pub use self::fan_out::FanOut;
pub use self::handler::{HandlerError, HandlerPublisher};
pub use self::stdout::StdoutPublisher;
pub use self::transform::Transform;
