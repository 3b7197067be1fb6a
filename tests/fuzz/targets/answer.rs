//! Fuzzes broker response parsing: a failure is never treated as an acknowledgement, and no error leaks a secret.

#![no_main]

use libfuzzer_sys::fuzz_target;

// The first byte selects the broker (NATS, SQS or webhook), and the rest is its response.
fuzz_target!(|data: &[u8]| {
    match data.split_first() {
        Some((b'n', answer)) => outbox_nats::fuzzing::answer(answer),
        Some((b's', answer)) => outbox_sqs::fuzzing::answer(&String::from_utf8_lossy(answer)),
        // The input is one line each for `Retry-After`, `Date` and a configured secret, then the body.
        Some((b'w', answer)) => {
            let mut lines = answer.splitn(4, |byte| *byte == b'\n');
            let mut line = || lines.next().unwrap_or_default();
            let (wait, date, secret, body) = (line(), line(), line(), line());
            outbox_webhook::fuzzing::answer([wait, date], &String::from_utf8_lossy(secret), body);
        }
        _ => {}
    }
});
