//! Black-box tests of the binary: arguments, files, environment variables, output and exit codes.

mod api;
mod api_client;
mod api_invalid_requests;
#[cfg(all(unix, feature = "sqs"))]
mod aws_credentials;
mod binary;
mod bulk_changes;
mod commands;
mod config_mistakes;
#[cfg(feature = "webhook")]
mod console;
mod deploy;
mod discard;
mod events;
mod helm_pods;
mod help;
mod history;
mod init;
#[cfg(feature = "webhook")]
mod inspection;
mod kubernetes;
mod lifecycle;
mod migrate_sql;
mod reasons;
mod released;
mod roles;
mod run;
mod running;
mod scheduled;
mod time_formats;
mod until_idle;
mod usage;
mod wal;
#[cfg(feature = "webhook")]
mod webhook;
