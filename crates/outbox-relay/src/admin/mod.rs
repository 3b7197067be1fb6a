//! Operator actions shared by the CLI and the HTTP API. Nothing here uses clap, axum or stdout.

mod capture;
pub(crate) mod check;
mod database;
mod error;
mod job;
mod request;
pub(crate) mod response;
mod service;

pub(crate) use self::capture::CaptureService;
pub(crate) use self::database::Limits;
pub(crate) use self::error::{AdminError, ErrorCode};
pub(crate) use self::job::Job;
pub(crate) use self::request::{Action, Change, Due, ERROR_KINDS, Filter, Page};
pub(crate) use self::service::AdminService;
