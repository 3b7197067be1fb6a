//! Refuses a server that makes room by deleting streams.

use outbox_core::{ErrorKind, PublishError};

use crate::connection::Connection;
use crate::error::login_error;

const UNCHECKED: &str = "cannot check whether Redis evicts streams, which loses acknowledged events; grant +info, or \
                         verify that maxmemory-policy is noeviction and set allow_eviction = true";

/// Fails if the server can evict a stream. Returns a warning if the server does not let this user see its policy.
pub(crate) async fn refuse(connection: &Connection) -> Result<Option<&'static str>, PublishError> {
    let info: String = match connection.query(redis::cmd("INFO").arg("memory")).await {
        Ok(info) => info,
        Err(error) if matches!(error.code(), Some("NOPERM" | "ERR")) => return Ok(Some(UNCHECKED)),
        Err(error) => return Err(login_error(&error)),
    };
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    // The `volatile` policies evict only keys that expire, which streams do not.
    match field("maxmemory_policy") {
        Some(policy) if policy.starts_with("allkeys") && field("maxmemory") != Some("0") => {
            let detail = format!(
                "Redis has maxmemory-policy {policy} and would delete acknowledged events when full; set it to \
                 noeviction, or accept the loss with allow_eviction = true"
            );
            Err(PublishError::new(ErrorKind::Misconfigured, detail))
        }
        Some(_) => Ok(None),
        None => Ok(Some(UNCHECKED)),
    }
}
