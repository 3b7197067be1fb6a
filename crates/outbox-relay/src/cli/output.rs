//! Results on stdout.

use std::io::Write as _;

use serde::Serialize;

use super::args::Output;
use crate::failure::Failure;

/// A result with many parts, in JSON.
#[derive(Debug, Serialize)]
pub(crate) struct Items<T> {
    pub(crate) items: Vec<T>,
}

/// Text from elsewhere for a terminal: what would move the cursor, change colours or turn the direction of writing stands
/// there as a code. New lines and tabs stay if they are wanted.
pub(crate) fn harmless(text: &str, lines: Lines) -> String {
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        let is_kept = lines == Lines::Kept && matches!(character, '\n' | '\t');
        let turns = matches!(character, '\u{61c}' | '\u{200e}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if !is_kept && (turns || character.is_control()) {
            shown.extend(character.escape_debug());
        } else {
            shown.push(character);
        }
    }
    shown
}

/// What becomes of new lines and tabs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lines {
    Kept,
    /// It is one line, whatever it holds.
    One,
}

/// Prints a result: its text, or its JSON on one line.
pub(crate) fn print(output: Output, text: &str, json: &impl Serialize) -> Result<(), Failure> {
    let line = match output {
        Output::Text if text.is_empty() || text.ends_with('\n') => text.to_owned(),
        Output::Text => format!("{text}\n"),
        Output::Json => {
            let json = serde_json::to_string(json).map_err(|error| Failure::failed(&error))?;
            format!("{json}\n")
        }
    };
    write(line.as_bytes())
}

/// Prints bytes as they are.
pub(crate) fn write(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = std::io::stdout().lock();
    let written = stdout.write_all(bytes).and_then(|()| stdout.flush());
    written.map_err(|error| Failure::Failed(format!("the result could not be written to stdout: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_from_elsewhere_can_not_pass_for_ours() {
        let check = |text: &str, one: &str, kept: &str| {
            assert_eq!((harmless(text, Lines::One).as_str(), harmless(text, Lines::Kept).as_str()), (one, kept));
        };
        check("zażółć \"हिन्दी\" \\", "zażółć \"हिन्दी\" \\", "zażółć \"हिन्दी\" \\");
        check("a\nb\t\r", "a\\nb\\t\\r", "a\nb\t\\r");
        check("\u{1b}[31m\u{9b}1m\u{7f}", "\\u{1b}[31m\\u{9b}1m\\u{7f}", "\\u{1b}[31m\\u{9b}1m\\u{7f}");
        check("\u{202e}gpj\u{2066}", "\\u{202e}gpj\\u{2066}", "\\u{202e}gpj\\u{2066}");
    }
}
