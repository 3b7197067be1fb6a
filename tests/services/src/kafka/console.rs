//! Runs Kafka's command-line clients, which are independent of the Rust client under test.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{find, record_count};
use crate::java::{self, Profile};
use crate::process::{HANG_GUARD, run};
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
        .args(["--max-messages", &count.to_string(), "--timeout-ms", &HANG_GUARD.as_millis().to_string()])
        .args(["--formatter-property", "print.headers=true", "--formatter-property", "print.key=true"]))?;
    let lines: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    // Count the lines, because the consumer exits successfully even after a timeout or an unreadable record.
    if lines.len() != count {
        let log = String::from_utf8_lossy(&output.stderr);
        return Err(ServiceError::new(format!("the console consumer read {} of {count} records: {log}", lines.len())));
    }
    Ok(lines)
}

/// Builds a command that writes `rate` numbered records per second with the Java client's default settings, until it is
/// killed. It runs in `dir`, and prints a line of JSON at startup and for each record's outcome.
///
/// # Errors
/// Fails if Kafka is not installed or `dir` is not writable.
pub fn verifiable_producer(brokers: &str, topic: &str, rate: u32, dir: &Path) -> Result<Command> {
    // The tool disables retries, and with them idempotence. Restore the client's default.
    fs::write(dir.join("producer.properties"), format!("retries={}\n", i32::MAX))
        .map_err(|error| ServiceError::with_context("can't write the producer's configuration", error))?;
    let mut command = java::command(&find()?, dir, &Profile::FastStart, "org.apache.kafka.tools.VerifiableProducer");
    command.args(["--bootstrap-server", brokers, "--topic", topic, "--throughput", &rate.to_string()]);
    command.args(["--command-config", "producer.properties"]);
    Ok(command)
}
