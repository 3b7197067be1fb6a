//! Formats a mapping with its notes and sample events.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_pg::adopt::{Proposal, Samples};
use outbox_pg::wal::PreviewEvent;
use serde_json::{Value, json};

use crate::escape::one_line;

/// The number of characters after which a sample's value is cut off.
const MAX_VALUE_CHARS: usize = 200;

/// The column at which notes are wrapped.
const WIDTH: usize = 116;

/// Returns valid TOML, in which everything but the mapping is a comment.
pub(super) fn text(origin: &str, proposal: &Proposal, samples: &Samples) -> String {
    let name = &proposal.mapping.name;
    let title = match (origin, proposal.shape) {
        ("proposal", Some(shape)) => format!("Proposed mapping for {name} (recognized: {shape})"),
        ("proposal", None) => format!("Proposed mapping for {name} (inferred from column names)"),
        _ => format!("Mapping for {name}, from the {origin}"),
    };
    let mut sections = vec![comment(&[title]) + &proposal.to_toml()];
    if !proposal.notes.is_empty() {
        let mut lines = vec!["Notes:".to_owned()];
        lines.extend(proposal.notes.iter().flat_map(|note| bullet(note)));
        sections.push(comment(&lines));
    }
    sections.extend(samples.unavailable.iter().map(|reason| comment(&[format!("Samples are unavailable: {reason}.")])));
    sections.extend(samples.events.iter().enumerate().map(|(index, event)| comment(&sample(index + 1, event))));
    sections.join("\n")
}

/// Escapes each line, so that text from the database cannot end the comment or control the terminal.
fn comment(lines: &[String]) -> String {
    lines.iter().fold(String::new(), |text, line| text + "# " + &one_line(line) + "\n")
}

fn bullet(note: &str) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), "-".to_owned());
    for word in note.split(' ') {
        if line.len() > 1 && line.len() + word.len() > WIDTH {
            lines.push(std::mem::replace(&mut line, " ".to_owned()));
        }
        line.push(' ');
        line.push_str(word);
    }
    lines.push(line);
    lines
}

fn sample(number: usize, event: &PreviewEvent) -> Vec<String> {
    let payload = match std::str::from_utf8(&event.payload) {
        Ok(text) => text.to_owned(),
        Err(_) => format!("({} bytes of binary data)", event.payload.len()),
    };
    let fields = [
        ("reason", event.defect.clone()),
        ("event_id", Some(event.event_id.to_string())),
        ("aggregate_type", Some(event.aggregate_type.clone())),
        ("aggregate_id", Some(event.aggregate_id.clone())),
        ("event_type", Some(event.event_type.clone())),
        ("created_at", event.created_at.clone()),
        ("due_at", event.due_at.clone()),
        ("content_type", Some(event.content_type.clone())),
        ("headers", (!event.headers.is_empty()).then(|| json!(event.headers).to_string())),
        ("payload", Some(payload)),
    ];
    let fate = if event.defect.is_some() { " does not fit and would become a dead letter" } else { "" };
    let mut lines = vec![format!("Sample {number}{fate}:")];
    lines.extend(fields.into_iter().filter_map(|(name, value)| Some(format!("  {name:<14}  {}", shortened(&value?)))));
    lines
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_VALUE_CHARS) {
        Some((end, _)) => format!("{}... ({} bytes)", &text[..end], text.len()),
        None => text.to_owned(),
    }
}

/// Returns the same content as [`text`], with complete values.
pub(super) fn json(origin: &str, proposal: &Proposal, samples: &Samples) -> Value {
    let event = |event: &PreviewEvent| {
        let text = std::str::from_utf8(&event.payload).ok();
        json!({
            "event_id": event.event_id.to_string(),
            "aggregate_type": event.aggregate_type,
            "aggregate_id": event.aggregate_id,
            "event_type": event.event_type,
            "created_at": event.created_at,
            "due_at": event.due_at,
            "content_type": event.content_type,
            "headers": event.headers,
            "payload": text,
            "payload_base64": text.is_none().then(|| STANDARD.encode(&event.payload)),
            "defect": event.defect,
        })
    };
    json!({
        "table": proposal.mapping.name,
        "shape": proposal.shape,
        "origin": origin,
        "mapping": proposal.to_toml(),
        "unresolved": proposal.unresolved,
        "notes": proposal.notes,
        "samples": samples.events.iter().map(event).collect::<Vec<_>>(),
        "samples_unavailable": samples.unavailable,
    })
}

#[cfg(test)]
mod tests {
    use super::{comment, shortened};

    #[test]
    fn values_cannot_leave_their_comment() {
        assert_eq!(comment(&["a\nname = 1\u{1b}".to_owned()]), "# a\\nname = 1\\u{1b}\n");
    }

    #[test]
    fn long_values_are_cut_at_a_character_boundary() {
        assert_eq!(shortened(&"ż".repeat(300)), format!("{}... (600 bytes)", "ż".repeat(200)));
    }
}
