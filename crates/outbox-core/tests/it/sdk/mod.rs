//! Runs the CloudEvents SDK for Python. The end-to-end tests also include this module by path.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_testkit::services::{install, require};
use serde_json::{Value, json};

/// A script that reads a list of messages from standard input and prints the events that the SDK decodes.
const SCRIPT: &str = include_str!("read_cloudevents.py");

/// A message as received by a consumer.
#[derive(Debug, Clone)]
pub(crate) struct Received {
    /// The CloudEvents protocol binding: `http`, `kafka` or `amqp`.
    pub(crate) protocol: &'static str,
    /// The value of the protocol's content type field.
    pub(crate) content_type: String,
    /// All headers except the content type.
    pub(crate) headers: BTreeMap<String, String>,
    /// The message body.
    pub(crate) body: Vec<u8>,
}

/// Decodes each message with the SDK into an object with `attributes` and either `data` or base64-encoded `bytes`.
/// Panics if the SDK rejects a message.
pub(crate) fn read(messages: &[Received]) -> Vec<Value> {
    let sdk = require("cloudevents-sdk", install::cloudevents_sdk(&|line| println!("{line}")));
    let message = |message: &Received| {
        json!({
            "protocol": message.protocol,
            "content_type": message.content_type,
            "headers": message.headers,
            "body": STANDARD.encode(&message.body),
        })
    };
    let messages: Value = messages.iter().map(message).collect();
    let mut python = Command::new("python3")
        .args(["-c", SCRIPT])
        .env("PYTHONPATH", sdk)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("python3 starts");
    // The script reads all input before it writes any output, so the pipes cannot deadlock.
    let mut input = python.stdin.take().expect("stdin is piped");
    input.write_all(messages.to_string().as_bytes()).expect("the script reads its input");
    drop(input);
    let output = python.wait_with_output().expect("the script exits");
    assert!(output.status.success(), "the script exited with {}", output.status);
    serde_json::from_slice(&output.stdout).expect("the script writes JSON")
}
