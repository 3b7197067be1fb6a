//! Publisher setup for JSON lines on stdout.

use std::fs::File;
use std::sync::Arc;

use outbox_core::Publisher;

use super::{Broker, DestinationKeys, Support};
use crate::StdoutPublisher;
use crate::admin::failure::CommandError;
use crate::cli::settings::{DestinationSettings, Table};

pub(super) const BROKER: Broker = Broker {
    name: "stdout",
    about: "JSON lines on stdout. Has no keys; enable it with `[route.stdout]` or `OUTBOX__ROUTE__0__STDOUT={}`. At most one route can use it.",
    // No key identifies this destination. The padding keeps its identity equal to that of earlier releases.
    destination_keys: DestinationKeys::Padded(&[]),
    is_line_stream: true,
    init_template: || TEMPLATE.to_owned(),
    messaging_system: "stdout",
    support: Support::Enabled { build },
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = "# Prints each event as a line of JSON.
[route.stdout]
";

fn build(table: &Table, _destination: &DestinationSettings) -> Result<Arc<dyn Publisher>, CommandError> {
    let path = table.path();
    if stdout_was_closed() {
        let problem = "stdout is closed, so every event would be lost; redirect it to a file or a pipe";
        return Err(CommandError::Failed(format!("{path}: {problem}")));
    }

    let mut publisher = StdoutPublisher::new()
        .map_err(|error| CommandError::Failed(format!("{path}: stdout can't be used: {error}")))?;
    if let Some(file) = reopen_for_reading() {
        publisher = publisher.with_output_file(file);
    }
    Ok(Arc::new(publisher))
}

/// Reopens stdout for reading if it is a regular file, which Linux allows although the descriptor is write-only. A pipe
/// must not be reopened: the extra reader would hide that its consumer has exited.
fn reopen_for_reading() -> Option<File> {
    let path = "/proc/self/fd/1";
    let is_regular_file = std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file());
    if is_regular_file { File::open(path).ok() } else { None }
}

/// Whether the process was started with stdout closed. The Rust runtime then substitutes `/dev/null` opened read-write,
/// so writes succeed and are lost. A deliberate `>/dev/null` is opened write-only. Always false outside Linux.
fn stdout_was_closed() -> bool {
    let is_dev_null = std::fs::read_link("/proc/self/fd/1").is_ok_and(|path| path.as_os_str() == "/dev/null");
    let flags = std::fs::read_to_string("/proc/self/fdinfo/1").unwrap_or_default();

    // The last octal digit is the access mode: 0 is read-only, 1 is write-only and 2 is read-write.
    let is_read_write = flags.lines().any(|line| line.starts_with("flags:") && line.ends_with('2'));
    is_dev_null && is_read_write
}
