//! The name under which the command line runs. A custom binary's help and hints must name that binary.

use std::borrow::Cow;
use std::sync::OnceLock;

use clap::builder::StyledStr;

pub(crate) const STOCK_NAME: &str = "outbox-relay";

static NAME: OnceLock<&'static str> = OnceLock::new();

/// Sets the name. Only the first call in a process has an effect.
pub(crate) fn set_name(name: &'static str) {
    NAME.get_or_init(|| name);
}

/// Returns the name of the running executable.
pub(crate) fn executable() -> Option<&'static str> {
    let path = std::path::PathBuf::from(std::env::args_os().next()?);
    Some(path.file_stem()?.to_str()?.to_owned().leak())
}

/// Renames the commands that a hint quotes, such as `outbox-relay migrate up`.
pub(crate) fn in_hints(text: &str) -> Cow<'_, str> {
    replace(text, "`")
}

/// Renames every command in a text of our own, such as help or a template.
pub(crate) fn in_examples(text: &str) -> Cow<'_, str> {
    replace(text, "")
}

fn replace<'a>(text: &'a str, before: &str) -> Cow<'a, str> {
    match NAME.get().filter(|name| **name != STOCK_NAME) {
        Some(name) => text.replace(&format!("{before}{STOCK_NAME} "), &format!("{before}{name} ")).into(),
        None => text.into(),
    }
}

/// Renames the examples of a command and of all its subcommands.
pub(crate) fn in_help(mut command: clap::Command) -> clap::Command {
    if let Some(examples) = command.get_after_help().map(StyledStr::to_string) {
        command = command.after_help(in_examples(&examples).into_owned());
    }
    command.mut_subcommands(in_help)
}
