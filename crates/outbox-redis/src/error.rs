//! Classifies server errors and connection failures.

use std::time::Duration;

use outbox_core::{ErrorKind, PublishError, units};
use redis::RedisError;

/// The error of every call after `close`.
pub(crate) fn closed() -> PublishError {
    PublishError::new(ErrorKind::Unavailable, "the publisher is closed")
}

/// The error of a command that got no response in time.
pub(crate) fn timed_out(kind: ErrorKind, timeout: Duration) -> PublishError {
    PublishError::new(kind, format!("Redis did not respond within {}", units::format_duration(timeout)))
}

/// Classifies an error reply, such as `OOM command not allowed`. `stream` is the stream that the command wrote to.
///
/// No reply blames an event: entries are validated before sending, and Redis does not interpret their content.
pub(crate) fn reply_error(reply: &str, stream: Option<&str>) -> PublishError {
    // The reply to an unknown command quotes its arguments, which may hold a password or a payload.
    let reply = reply.split_once(", with args").map_or(reply, |(start, _)| start);
    let error = |kind| PublishError::new(kind, format!("Redis replied: {reply}"));
    let code = reply.split(' ').next().unwrap_or_default();
    if matches!(code, "MOVED" | "ASK" | "CROSSSLOT" | "CLUSTERDOWN")
        || reply.contains("'no-cluster' flag")
        || reply.contains("in cluster mode")
    {
        let detail = format!("Redis Cluster is not supported; use a server without cluster mode ({reply})");
        return PublishError::new(ErrorKind::Misconfigured, detail);
    }
    match (code, stream) {
        (
            "OOM" | "LOADING" | "READONLY" | "MASTERDOWN" | "NOREPLICAS" | "MISCONF" | "BUSY" | "TRYAGAIN"
            | "UNBLOCKED",
            _,
        ) => error(ErrorKind::Unavailable),
        // A replica refuses `WAIT` and `WAITAOF` with the generic code.
        _ if reply.contains("max number of clients") || reply.contains("with replica instances") => {
            error(ErrorKind::Unavailable)
        }
        ("NOPERM", _) if reply.contains("to run the") => error(ErrorKind::Misconfigured),
        ("NOAUTH" | "WRONGPASS", _) | (_, None) => error(ErrorKind::Misconfigured),
        (_, Some(stream)) => {
            // The reply does not say which key was denied.
            let sets = if code == "NOPERM" { format!(" or its sets `{{{stream}}}:ids*`") } else { String::new() };
            PublishError::new(ErrorKind::Misconfigured, format!("cannot write to stream `{stream}`{sets}: {reply}"))
                .with_topic(stream)
        }
    }
}

/// Classifies the failure of a command. Without an error reply, the command may have run, and the kind is `lost`.
pub(crate) fn command_error(error: &RedisError, stream: Option<&str>, lost: ErrorKind) -> PublishError {
    match error.code() {
        Some(code) => reply_error(&format!("{code} {}", error.detail().unwrap_or_default()), stream),
        None if error.is_io_error() => PublishError::new(lost, format!("the connection to Redis failed: {error}")),
        // The text of a parse error can quote the response.
        None => PublishError::new(lost, "the response is not valid Redis protocol; check the port and the URL scheme"),
    }
}

/// Classifies a failure while logging in, before any event is sent.
pub(crate) fn login_error(error: &RedisError) -> PublishError {
    command_error(error, None, ErrorKind::Unavailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_pause_the_destination_or_one_stream() {
        let classify = |reply: &str| {
            let error = reply_error(reply, Some("orders"));
            (error.kind(), error.topic().is_some())
        };
        for code in ["OOM", "LOADING", "READONLY", "MASTERDOWN", "NOREPLICAS", "MISCONF", "BUSY"] {
            assert_eq!(classify(&format!("{code} text")), (ErrorKind::Unavailable, false), "{code}");
        }
        for (reply, names_stream) in [
            ("NOAUTH Authentication required.", false),
            ("WRONGPASS invalid username-password pair or user is disabled.", false),
            ("NOPERM User relay has no permissions to run the 'evalsha' command", false),
            ("NOPERM No permissions to access a key", true),
            ("WRONGTYPE Operation against a key holding the wrong kind of value", true),
            ("ERR unknown", true),
        ] {
            assert_eq!(classify(reply), (ErrorKind::Misconfigured, names_stream), "{reply}");
        }
    }

    #[test]
    fn cluster_replies_are_explained() {
        for reply in ["MOVED 3999 127.0.0.1:6381", "ASK 3999 127.0.0.1:6381", "CROSSSLOT Keys in request"] {
            let error = reply_error(reply, Some("orders"));
            assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, None));
            assert!(error.report().starts_with("Redis Cluster is not supported"));
        }
    }

    #[test]
    fn quoted_arguments_are_removed() {
        let error = reply_error("ERR unknown command 'AUTH', with args beginning with: 'relay' 's3cret'", None);
        assert_eq!(error.report(), "Redis replied: ERR unknown command 'AUTH'");
    }
}
