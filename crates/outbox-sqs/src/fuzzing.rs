//! Entry point for fuzzing the handling of batch responses. Compiled only with the `fuzzing` feature.

use aws_sdk_sqs::operation::send_message_batch::SendMessageBatchOutput;
use aws_sdk_sqs::types::{BatchResultErrorEntry, SendMessageBatchResultEntry};
use outbox_aws::response::entry_id;

use crate::response::outcomes;

/// Builds a batch response from `text` and checks the outcomes. A line `+ID` is a successful entry, and
/// `-ID CODE MESSAGE` is a failed one.
///
/// # Panics
/// Panics unless the confirmed entries are exactly those listed as successful and not as failed.
pub fn answer(text: &str) {
    const SENT: usize = 10;
    let lines = |sign: char| text.lines().filter_map(move |line| line.strip_prefix(sign));
    let succeeded = lines('+').filter_map(|id| {
        let entry = SendMessageBatchResultEntry::builder().id(id).message_id("m").md5_of_message_body("0");
        entry.build().ok()
    });
    let refused = lines('-').filter_map(|line| {
        let mut words = line.splitn(3, ' ');
        let mut word = || words.next().unwrap_or_default();
        let entry = BatchResultErrorEntry::builder().id(word()).code(word()).message(word());
        entry.sender_fault(line.len() % 2 == 0).build().ok()
    });
    let answer = SendMessageBatchOutput::builder()
        .set_successful(Some(succeeded.collect()))
        .set_failed(Some(refused.collect()))
        .build();
    let Ok(answer) = answer else { return };
    for (index, outcome) in outcomes(SENT, &answer).iter().enumerate() {
        let id = entry_id(index);
        let is_success = lines('+').any(|succeeded| succeeded == id);
        let is_refused = lines('-').any(|line| line.split(' ').next() == Some(id.as_str()));
        assert_eq!(outcome.is_ok(), is_success && !is_refused, "entry {id}");
    }
}
