//! Classifies server errors and connection failures.
//!
//! The classification decides what the relay pauses. An error that names a stream as its topic pauses only that stream,
//! and any other pauses the whole destination.

use std::time::Duration;

use outbox_core::{ErrorKind, PublishError, units};
use redis::RedisError;

/// The error codes of a server that cannot accept writes for now.
const UNAVAILABLE_CODES: [&str; 10] = [
    "OOM",
    "LOADING",
    "READONLY",
    "MASTERDOWN",
    "NOREPLICAS",
    "MISCONF",
    "BUSY",
    "TRYAGAIN",
    "UNBLOCKED",
    "CLUSTERDOWN",
];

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
    let code = reply.split(' ').next().unwrap_or_default();

    if let Some(remedy) = unsupported_server(code, reply) {
        return PublishError::new(ErrorKind::Misconfigured, format!("{remedy} ({})", reply.trim_end()));
    }
    if is_unavailable(code, reply) {
        return PublishError::new(ErrorKind::Unavailable, format!("Redis replied: {reply}"));
    }

    match stream {
        Some(stream) if !affects_all_streams(code, reply) => stream_error(code, reply, stream),
        _ => PublishError::new(ErrorKind::Misconfigured, format!("Redis replied: {reply}")),
    }
}

fn is_unavailable(code: &str, reply: &str) -> bool {
    // A replica refuses `WAIT` and `WAITAOF` with the generic code.
    let is_replica = reply.contains("with replica instances");
    UNAVAILABLE_CODES.contains(&code) || reply.contains("max number of clients") || is_replica
}

/// Whether the server refused the login or the command itself, whatever its keys.
fn affects_all_streams(code: &str, reply: &str) -> bool {
    match code {
        "NOAUTH" | "WRONGPASS" => true,
        "NOPERM" => reply.contains("to run the"),
        _ => false,
    }
}

/// Returns an error that pauses only this stream.
fn stream_error(code: &str, reply: &str, stream: &str) -> PublishError {
    // A permission error does not say whether the stream was denied, or one of the sets that deduplicate its events.
    let sets = if code == "NOPERM" { format!(" or its sets `{{{stream}}}:ids*`") } else { String::new() };
    let detail = format!("cannot write to stream `{stream}`{sets}: {reply}");
    PublishError::new(ErrorKind::Misconfigured, detail).with_topic(stream)
}

/// Returns the remedy if the reply shows that the URL leads to the wrong kind of server.
fn unsupported_server(code: &str, reply: &str) -> Option<&'static str> {
    let unknown_command = reply.strip_prefix("ERR unknown command ").map(|name| name.trim_matches(['\'', '`']));

    if matches!(code, "MOVED" | "ASK" | "CROSSSLOT") {
        Some("Redis Cluster is supported only with one shard; set url to its primary")
    // tidy: the Redis command, not SQL
    } else if reply.contains("SELECT is not allowed in cluster mode") {
        Some("this cluster has only database 0; remove the number from url")
    } else if reply.contains("unexpected symbol near '#'") {
        // A server before Redis 7 cannot parse the `#!lua` line with which the scripts start.
        Some("the server is too old; upgrade to Redis 7.2 or later, or Valkey")
    } else if matches!(unknown_command, Some("EVAL" | "EVALSHA" | "SELECT")) {
        Some("the server is a Sentinel or has this command disabled; set url to a primary that allows it")
    } else {
        None
    }
}

/// Classifies the failure of a command.
///
/// If no reply arrived, the command may or may not have run. The caller knows whether that matters, and chooses the
/// error's kind for that case with `no_reply_kind`.
pub(crate) fn command_error(error: &RedisError, stream: Option<&str>, no_reply_kind: ErrorKind) -> PublishError {
    match error.code() {
        Some(code) => reply_error(&format!("{code} {}", error.detail().unwrap_or_default()), stream),
        None if error.is_io_error() => {
            PublishError::new(no_reply_kind, format!("the connection to Redis failed: {error}"))
        }
        // Leave out the text of a parse error, because it can quote the response.
        None => PublishError::new(
            no_reply_kind,
            "the response is not valid Redis protocol; check the port and the URL scheme",
        ),
    }
}

/// Classifies the failure of a command that publishes no event, such as a login. It concerns the whole destination.
pub(crate) fn general_error(error: &RedisError) -> PublishError {
    command_error(error, None, ErrorKind::Unavailable)
}

/// Whether the error pauses the whole destination, as opposed to one stream.
pub(crate) fn concerns_destination(error: &PublishError) -> bool {
    error.topic().is_none()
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
        for code in ["OOM", "LOADING", "READONLY", "MASTERDOWN", "NOREPLICAS", "MISCONF", "BUSY", "CLUSTERDOWN"] {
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
    fn unsupported_servers_get_a_remedy() {
        for (reply, remedy) in [
            ("MOVED 3999 127.0.0.1:6381", "one shard"),
            ("ASK 3999 127.0.0.1:6381", "one shard"),
            ("ERR SELECT is not allowed in cluster mode", "database 0"),
            ("ERR Error compiling script (new function): user_script:1: unexpected symbol near '#'", "Redis 7.2"),
            ("ERR unknown command 'EVALSHA', with args beginning with: 'a'", "Sentinel"),
            ("ERR unknown command `EVAL`, with args beginning with: `a`", "Sentinel"),
        ] {
            let error = reply_error(reply, Some("orders"));
            assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, None));
            assert!(error.report().contains(remedy), "{reply}");
        }
    }

    #[test]
    fn quoted_arguments_are_removed() {
        let error = reply_error("ERR unknown command 'AUTH', with args beginning with: 'relay' 's3cret'", None);
        assert_eq!(error.report(), "Redis replied: ERR unknown command 'AUTH'");
    }
}
