//! Counters, status and throttled logging for routes.

mod batch_timer;
mod destinations;
mod health;
pub(crate) mod histogram;
mod log_limit;
mod outage_log;
pub(crate) mod recorded;
mod reporter;

pub(crate) use self::batch_timer::BatchTimer;
pub(crate) use self::destinations::DestinationFigures;
pub use self::health::{Counters, DestinationState, Gauges, RouteHealth, RouteStatus, Unrouted};
#[cfg(feature = "postgres")]
pub(crate) use self::log_limit::LINES;
pub(crate) use self::log_limit::LogLimit;
pub(crate) use self::outage_log::OutageLog;
pub(crate) use self::reporter::{Lines, Reporter, StoreCall};
