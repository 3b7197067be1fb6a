//! Reads records with Kafka's console consumer, which is independent of the Rust client under test.

use super::{find, record_count};
use crate::java::{self, Profile};
use crate::process::run;
use crate::{Result, ServiceError};

/// Reads a whole single-partition topic from the broker at `host:port` with the Java client.
///
/// Returns one line per record: the headers (`name:value`, comma-separated), the key and the value, separated by tabs.
///
/// # Errors
/// Fails if Kafka is not installed, the consumer cannot read every record, or a record contains a line break.
pub fn console_consumer(address: &str, topic: &str) -> Result<Vec<String>> {
    let count = record_count(address, topic, 1)?;
    let class = "org.apache.kafka.tools.consumer.ConsoleConsumer";
    let output = run(java::command(&find()?, &std::env::temp_dir(), &Profile::FastStart, class)
        .args(["--bootstrap-server", address, "--topic", topic, "--partition", "0", "--offset", "earliest"])
        .args(["--max-messages", &count.to_string(), "--timeout-ms", "60000"])
        .args(["--formatter-property", "print.headers=true", "--formatter-property", "print.key=true"]))?;
    let lines: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    // Count the lines, because the consumer exits successfully even after a timeout or an unreadable record.
    if lines.len() != count {
        let log = String::from_utf8_lossy(&output.stderr);
        return Err(ServiceError::new(format!("the console consumer read {} of {count} records: {log}", lines.len())));
    }
    Ok(lines)
}
