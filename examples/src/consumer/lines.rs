//! A consumer for the JSON Lines that a relay writes to standard output.

use std::io;

use outbox_core::EventId;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

use super::Arrivals;

/// The fields of a line that this consumer uses.
#[derive(Deserialize)]
struct Line {
    event_id: EventId,
}

/// Reads the JSON lines of a relay until its output ends.
///
/// # Errors
/// Returns the I/O error.
pub async fn read_lines(output: impl AsyncRead + Unpin, arrivals: Arrivals) -> io::Result<()> {
    let mut output = BufReader::new(output);
    let mut line = Vec::new();
    while output.read_until(b'\n', &mut line).await? > 0 {
        match serde_json::from_slice::<Line>(&line) {
            // A line without a newline was truncated by a killed relay, even if it parses.
            Ok(event) if line.ends_with(b"\n") => arrivals.add(event.event_id),
            // A relay starts with a line break, in case its predecessor was killed in the middle of a line.
            Err(_) if line == b"\n" => {}
            _ => arrivals.add_unreadable(),
        }
        line.clear();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn truncated_line_is_counted_as_unreadable() {
        let id = "01890a5d-ac96-774b-bcce-b302099a8057";
        let check = async |text: String, events: usize, unreadable: usize| {
            let arrivals = Arrivals::default();
            read_lines(text.as_bytes(), arrivals.clone()).await.unwrap();
            assert_eq!((arrivals.to_vec().len(), arrivals.unreadable()), (events, unreadable), "{text}");
        };
        let line = format!(r#"{{"event_id":"{id}","payload":1}}"#);
        check(format!("{line}\n{line}\n"), 2, 0).await;
        check(format!("{line}\n{line}"), 1, 1).await;
        check(format!("{line}\n{}\n{line}\n", &line[..20]), 2, 1).await;
        check(format!("\n{line}\n"), 1, 0).await;
        check(String::new(), 0, 0).await;
    }
}
