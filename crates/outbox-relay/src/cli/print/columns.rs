//! Prints a list under headings.
//!
//! A terminal gets aligned columns. Scripts count and split the lines of a list, so a pipe or file gets them unpadded,
//! and the headings go to stderr.

use std::io::{self, IsTerminal as _, Write as _};

use serde::Serialize;

use super::output::{Output, print};
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;

const SEPARATOR: &str = "  ";

/// A longer value shifts only its own row, instead of widening every other.
const MAX_WIDTH: usize = 60;

/// A list with `N` columns. It escapes all text that it is given.
pub(crate) struct Columns<const N: usize> {
    headings: [&'static str; N],
    rows: Vec<[String; N]>,
    /// The rows as a pipe gets them.
    lines: String,
    notes: String,
}

impl<const N: usize> Columns<N> {
    pub(crate) const fn new(headings: [&'static str; N]) -> Self {
        Self { headings, rows: Vec::new(), lines: String::new(), notes: String::new() }
    }

    pub(crate) fn row(&mut self, cells: [&str; N]) {
        self.row_with_line(cells, &cells.join(SEPARATOR));
    }

    /// Adds a row for which a pipe gets `line`.
    pub(crate) fn row_with_line(&mut self, cells: [&str; N], line: &str) {
        self.rows.push(cells.map(one_line));
        self.lines += &(one_line(line) + "\n");
    }

    /// Adds a line below the rows.
    pub(crate) fn note(&mut self, text: &str) {
        self.notes += &(one_line(text) + "\n");
    }

    /// Returns the list without headings or padding.
    pub(crate) fn plain(&self) -> String {
        format!("{}{}", self.lines, self.notes)
    }

    pub(crate) fn print(&self, output: Output, json: &impl Serialize) -> Result<(), CommandError> {
        let has_headings = output == Output::Text && !self.rows.is_empty();
        if has_headings && io::stdout().is_terminal() {
            return print(output, &self.aligned(), json);
        }

        if has_headings {
            let headings = pad(&self.headings, self.widths(&self.rows[..1]));
            let _ = io::stderr().write_all(headings.as_bytes()); // The list is complete without them.
        }
        print(output, &self.plain(), json)
    }

    fn aligned(&self) -> String {
        let widths = self.widths(&self.rows);

        let mut text = pad(&self.headings, widths);
        text.extend(self.rows.iter().map(|row| pad(row, widths)));
        text.push_str(&self.notes);
        text
    }

    /// Returns the width that each column needs for its heading and its cells in `rows`.
    fn widths(&self, rows: &[[String; N]]) -> [usize; N] {
        std::array::from_fn(|column| {
            let cell_widths = rows.iter().map(|row| row[column].chars().count());
            let widest = cell_widths.filter(|width| *width <= MAX_WIDTH).max().unwrap_or(0);
            widest.max(self.headings[column].len())
        })
    }
}

fn pad<const N: usize>(cells: &[impl AsRef<str>; N], widths: [usize; N]) -> String {
    let padded: Vec<String> =
        cells.iter().zip(widths).map(|(cell, width)| format!("{:<width$}", cell.as_ref())).collect();
    format!("{}\n", padded.join(SEPARATOR).trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_headings_and_padding() {
        let mut list = Columns::new(["ID", "ERROR"]);
        list.row(["7", "a\nb"]);
        list.row_with_line(["żółty", "c"], "żółty: c");
        list.note("there may be more");
        assert_eq!(list.aligned(), "ID     ERROR\n7      a\\nb\nżółty  c\nthere may be more\n");
        assert_eq!(list.plain(), "7  a\\nb\nżółty: c\nthere may be more\n");
    }

    #[test]
    fn long_value_is_complete_and_widens_no_other_row() {
        let long = "x".repeat(MAX_WIDTH + 1);
        let mut list = Columns::new(["ID", "ERROR"]);
        list.row([&long, "a"]);
        list.row(["7", "b"]);
        assert_eq!(list.aligned(), format!("ID  ERROR\n{long}  a\n7   b\n"));
    }
}
