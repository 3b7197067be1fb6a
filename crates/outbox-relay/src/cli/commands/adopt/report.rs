//! Formats the output of `adopt`.
//!
//! - An `Analysis` is a mapping together with what `adopt` has found out about the table. It has the evidence for each
//!   inferred key, and a guess for each way in which the old relay may find its rows (`old_relays`), written as a
//!   command-line option followed by the evidence.
//! - Its `shape` is the well-known table layout that `adopt` has recognized.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_pg::adopt::{ForwardAt, OldRelay, Proposal as Analysis, Samples};
use outbox_pg::wal::PreviewEvent;
use serde_json::{Value, json};

use crate::admin::escape::one_line;

/// The number of characters after which a sample's value is cut off.
const MAX_VALUE_CHARS: usize = 200;

/// The length at which a bullet's text is wrapped, not counting the dash or indentation before it.
const BULLET_WIDTH: usize = 115;

/// The word with which evidence starts if it is only a weak guess, to ask the reader to check it.
const WEAK_GUESS_PREFIX: &str = "CHECK";

const AT_COMMIT_NOTE: &str = "Rows are forwarded at commit, with their final values. A transaction fails if, \
    after an insert, it writes to the outbox directly, or alters, indexes or truncates the table. If services do that, \
    pass --forward-at insert.";
const AT_INSERT_NOTE: &str = "Rows are forwarded as they are inserted, so a later update in the same transaction is \
    not sent. If services complete rows that way, pass --forward-at commit.";

/// The output of `adopt` without `--sql`.
pub(super) struct Report<'a> {
    pub(super) origin: Origin,
    pub(super) analysis: &'a Analysis,
    pub(super) samples: &'a Samples,
    /// Whether the analysis has exactly one guess at the old relay, and is sure of it. If not, its guesses, of which
    /// there may be none or several, are only candidates.
    pub(super) is_old_relay_known: bool,
}

impl Report<'_> {
    /// Returns valid TOML, in which everything but the mapping is a comment. Users keep it, so it has no samples.
    pub(super) fn text(&self) -> String {
        let mapping_section = comment(&[self.title()]) + &self.annotated_mapping();
        let mut sections = vec![mapping_section];
        sections.extend(self.notes_section());
        sections.extend(self.old_relay_section());
        sections.join("\n")
    }

    /// Returns the sample events, each after a blank line.
    pub(super) fn samples_text(&self) -> String {
        let mut text = String::new();
        if let Some(reason) = &self.samples.unavailable {
            text.push('\n');
            text += &comment(&[format!("Samples are unavailable: {reason}.")]);
        }
        for (index, event) in self.samples.events.iter().enumerate() {
            text.push('\n');
            text += &comment(&sample_lines(index + 1, event));
        }
        text
    }

    /// Returns the content of both texts, with complete values.
    pub(super) fn json(&self) -> Value {
        let Self { origin, analysis, samples, .. } = self;
        json!({
            "table": analysis.mapping.name,
            "shape": analysis.shape,
            "origin": origin.as_str(),
            "mapping": analysis.to_toml(),
            "unresolved": analysis.unresolved,
            "notes": analysis.notes,
            "evidence": analysis.evidence.iter().cloned().collect::<BTreeMap<_, _>>(),
            "unused": analysis.unused,
            "old_relays": analysis.old_relays,
            "samples": samples.events.iter().map(sample_json).collect::<Vec<_>>(),
            "samples_unavailable": samples.unavailable,
        })
    }

    fn title(&self) -> String {
        let name = &self.analysis.mapping.name;
        match (self.origin, self.analysis.shape) {
            (Origin::Inferred, Some(shape)) => format!("Proposed mapping for {name} (recognized: {shape})"),
            (Origin::Inferred, None) => format!("Proposed mapping for {name} (inferred from its columns and rows)"),
            (origin, _) => format!("Mapping for {name}, from the {}", origin.as_str()),
        }
    }

    /// Returns the mapping with the evidence for each key as a comment on its line.
    fn annotated_mapping(&self) -> String {
        let mut text = String::new();
        for line in self.analysis.to_toml().lines() {
            match self.evidence_for(line) {
                Some(reason) => text += &format!("{line:<40}  # {}\n", one_line(reason)),
                None => text += &format!("{line}\n"),
            }
        }
        text
    }

    /// Returns the evidence for a line of the form `key = value`.
    fn evidence_for(&self, line: &str) -> Option<&str> {
        let key = line.split(' ').next()?;
        let (_, reason) = self.analysis.evidence.iter().find(|(inferred_key, _)| *inferred_key == key)?;
        Some(reason)
    }

    fn notes_section(&self) -> Option<String> {
        let mut notes = Vec::new();
        notes.extend(unused_note(&self.analysis.unused));
        notes.extend_from_slice(&self.analysis.notes);
        bullet_list("Notes:", &notes)
    }

    fn old_relay_section(&self) -> Option<String> {
        let guesses = &self.analysis.old_relays;
        if self.is_old_relay_known {
            let title = "Unless you pass another option, the cut-over hides new rows from the old relay with:";
            return bullet_list(title, guesses);
        }

        let mut options = guesses.clone();
        options.push("--delete-rows (if it sends every row that exists)".to_owned());
        options.push("--old-slot SLOT (if it reads the WAL)".to_owned());
        bullet_list("The cut-over needs the option that says how the old relay finds its rows:", &options)
    }
}

/// Where a mapping comes from.
#[derive(Debug, Clone, Copy)]
pub(super) enum Origin {
    Inferred,
    File,
    Configuration,
}

impl Origin {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Inferred => "proposal",
            Self::File => "file",
            Self::Configuration => "configuration",
        }
    }
}

/// Returns what a person should know before running a cut-over: its marker and timing, the weak guesses and the notes.
pub(super) fn caveats(analysis: &Analysis, old_relay: &OldRelay, forward_at: ForwardAt) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(analysis.old_relays.iter().map(|guess| format!("The table suggests {guess}.")));
    lines.extend(marker_note(old_relay));
    lines.extend(timing_note(old_relay, forward_at));
    lines.extend(weak_guesses(analysis));
    lines.extend(unused_note(&unused_columns(analysis, old_relay)));
    lines.extend_from_slice(&analysis.notes);
    lines
}

/// If the old relay uses a marker, names its values: the `published` ones that hide a new row from the old relay, and
/// the `pending` ones that hand it back if the cut-over is undone.
fn marker_note(old_relay: &OldRelay) -> Option<String> {
    let OldRelay::Marks { published, pending } = old_relay else { return None };

    let published: Vec<String> = published.iter().map(|(column, value)| format!("{column}={value}")).collect();
    let pending: Vec<String> =
        pending.iter().map(|(column, value)| format!("{column}={}", value.as_deref().unwrap_or("NULL"))).collect();
    Some(format!("New rows get {}, and a rollback restores {}.", published.join(", "), pending.join(", ")))
}

fn timing_note(old_relay: &OldRelay, forward_at: ForwardAt) -> Option<String> {
    // With a replication slot, rows are always forwarded at the insert, so there is no choice to point out.
    if matches!(old_relay, OldRelay::Slot(_)) {
        return None;
    }

    let note = if forward_at == ForwardAt::Insert { AT_INSERT_NOTE } else { AT_COMMIT_NOTE };
    Some(note.to_owned())
}

fn weak_guesses(analysis: &Analysis) -> Vec<String> {
    let guesses = analysis.evidence.iter().filter(|(_, evidence)| evidence.starts_with(WEAK_GUESS_PREFIX));
    guesses.map(|(key, evidence)| format!("{key}: {evidence}.")).collect()
}

/// The columns that neither the mapping nor the marker uses.
fn unused_columns(analysis: &Analysis, old_relay: &OldRelay) -> Vec<String> {
    let marker_columns: Vec<&String> = match old_relay {
        OldRelay::Marks { published, .. } => published.iter().map(|(column, _value)| column).collect(),
        _ => Vec::new(),
    };
    analysis.unused.iter().filter(|column| !marker_columns.contains(column)).cloned().collect()
}

fn unused_note(columns: &[String]) -> Option<String> {
    let columns = columns.join(", ");
    if columns.is_empty() {
        return None;
    }
    Some(format!("Unused columns, which consumers will not receive: {columns}."))
}

/// Escapes each line, so that text from the database cannot end the comment or control the terminal.
fn comment(lines: &[String]) -> String {
    lines.iter().map(|line| format!("# {}\n", one_line(line))).collect()
}

/// Returns a comment with a title and a bullet for each item, unless there is no item.
fn bullet_list(title: &str, items: &[String]) -> Option<String> {
    if items.is_empty() {
        return None;
    }

    let mut lines = vec![title.to_owned()];
    for item in items {
        for (index, line) in wrap(item).iter().enumerate() {
            let prefix = if index == 0 { "- " } else { "  " };
            lines.push(format!("{prefix}{line}"));
        }
    }
    Some(comment(&lines))
}

/// Breaks a text at spaces into lines of up to [`BULLET_WIDTH`] bytes. A longer word gets a line of its own.
fn wrap(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + " ".len() + word.len() <= BULLET_WIDTH => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

fn sample_lines(number: usize, event: &PreviewEvent) -> Vec<String> {
    let headers = if event.headers.is_empty() { None } else { Some(json!(event.headers).to_string()) };
    let payload = match std::str::from_utf8(&event.payload) {
        Ok(text) => text.to_owned(),
        Err(_) => format!("({} bytes of binary data)", event.payload.len()),
    };
    let reason_for_misfit = event.defect.clone();
    let fields = [
        ("reason", reason_for_misfit),
        ("event_id", Some(event.event_id.to_string())),
        ("aggregate_type", Some(event.aggregate_type.clone())),
        ("aggregate_id", Some(event.aggregate_id.clone())),
        ("event_type", Some(event.event_type.clone())),
        ("created_at", event.created_at.clone()),
        ("due_at", event.due_at.clone()),
        ("content_type", Some(event.content_type.clone())),
        ("headers", headers),
        ("payload", Some(payload)),
    ];

    let fate = if event.defect.is_some() { " does not fit and could not be delivered" } else { "" };
    let mut lines = vec![format!("Sample {number}{fate}:")];
    for (name, value) in fields {
        if let Some(value) = value {
            lines.push(format!("  {name:<14}  {}", shortened(&value)));
        }
    }
    lines
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_VALUE_CHARS) {
        Some((end, _)) => format!("{}... ({} bytes)", &text[..end], text.len()),
        None => text.to_owned(),
    }
}

fn sample_json(event: &PreviewEvent) -> Value {
    let text = std::str::from_utf8(&event.payload).ok();
    let base64 = if text.is_some() { None } else { Some(STANDARD.encode(&event.payload)) };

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
        "payload_base64": base64,
        "defect": event.defect,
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
