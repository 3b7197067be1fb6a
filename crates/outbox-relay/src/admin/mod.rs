//! Operator actions shared by the CLI, the HTTP API and the console. Nothing here uses clap, axum or stdout.

mod attribution;
mod audience;
mod blocked;
#[cfg(feature = "cli")]
mod capture;
mod cause;
mod change;
#[cfg(feature = "cli")]
pub(crate) mod check;
mod database;
mod diagnosis;
mod enqueue;
mod error;
pub(crate) mod escape;
pub(crate) mod events;
pub(crate) mod failure;
mod filter;
mod job;
mod local;
mod overview;
mod pause;
mod progress;
mod queues;
mod redrive;
mod replay;
mod request;
mod resend;
pub(crate) mod response;
pub(crate) mod routes;
mod service;
mod setup;
mod status;
pub(crate) mod subscription;
pub(crate) mod token;

pub(crate) use self::attribution::RECOMMENDED_REASON_CHARS;
#[cfg(feature = "cli")]
pub(crate) use self::attribution::{length_warnings, to_operator};
pub(crate) use self::audience::Audience;
#[cfg(feature = "cli")]
pub(crate) use self::capture::CaptureService;
pub(crate) use self::cause::Cause;
#[cfg(feature = "cli")]
pub(crate) use self::change::Repair;
pub(crate) use self::change::{Action, Change};
pub(crate) use self::database::Limits;
#[cfg(feature = "cli")]
pub(crate) use self::database::scan;
#[cfg(feature = "cli")]
pub(crate) use self::error::is_denied;
pub(crate) use self::error::{AdminError, ErrorCode};
pub(crate) use self::filter::{ERROR_KINDS, Filter};
#[cfg(feature = "cli")]
pub(crate) use self::job::Job;
pub(crate) use self::local::LocalConfig;
#[cfg(feature = "cli")]
pub(crate) use self::local::LocalDestination;
#[cfg(feature = "cli")]
pub(crate) use self::pause::describe_unaware_relay;
#[cfg(feature = "cli")]
pub(crate) use self::request::{BACKFILL_REASON, Due, TriggerChange};
pub(crate) use self::request::{EventQuery, Grouping, Page, RouteChange};
pub(crate) use self::service::AdminService;
