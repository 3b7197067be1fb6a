//! The running command, as help and hints must repeat it.

use std::sync::OnceLock;

use clap::builder::StyledStr;

pub(crate) use crate::command_line::set_config_flags;
use crate::command_line::{self, STOCK_NAME, quoted};

/// The flags that a repeated command leaves out. Their values belong to one outbox or may hold a secret, or else
/// [`command_line::complete`] adds them.
const NOT_REPEATED: [&str; 4] = ["--after", "--cursor", "--set", "--config"];

static OUTBOX: OnceLock<String> = OnceLock::new();

/// Sets the outbox that `--outbox` has selected.
pub(crate) fn set_outbox(name: &str) {
    OUTBOX.get_or_init(|| name.to_owned());
}

/// Returns the name of the running executable.
pub(crate) fn executable() -> Option<&'static str> {
    let path = std::path::PathBuf::from(std::env::args_os().next()?);
    let name = path.file_stem()?.to_str()?;
    Some(name.to_owned().leak())
}

/// Adds this run's `--outbox` and `--config` to the commands that a text quotes in backticks.
pub(crate) fn add_flags_to_commands(text: &str) -> String {
    command_line::complete(text, OUTBOX.get().map(String::as_str))
}

/// Like [`add_flags_to_commands`], for commands that must act on this outbox instead of the selected one.
pub(crate) fn add_flags_for_outbox(text: &str, outbox: &str) -> String {
    command_line::complete(text, Some(outbox))
}

/// Renames every command in a text of our own, such as help or a template.
pub(crate) fn with_program_name(text: &str) -> String {
    text.replace(&format!("{STOCK_NAME} "), &format!("{} ", command_line::name()))
}

/// Renames the examples of a command and of all its subcommands.
pub(crate) fn with_program_name_in_help(mut command: clap::Command) -> clap::Command {
    if let Some(examples) = command.get_after_help().map(StyledStr::to_string) {
        command = command.after_help(with_program_name(&examples));
    }
    command.mut_subcommands(with_program_name_in_help)
}

/// Returns this process's arguments, for the same command on another outbox.
pub(crate) fn current_arguments() -> String {
    repeatable(std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned()))
}

/// Quotes and joins the arguments, without the flags in [`NOT_REPEATED`] and their values.
fn repeatable(mut arguments: impl Iterator<Item = String>) -> String {
    let mut words = Vec::new();
    while let Some(argument) = arguments.next() {
        let flag = argument.split('=').next().unwrap_or_default();
        if !NOT_REPEATED.contains(&flag) {
            words.push(quoted(&argument).into_owned());
        } else if !argument.contains('=') {
            // The flag's value is the next argument.
            arguments.next();
        }
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser as _;

    use super::*;
    use crate::cli::args::Args;

    #[test]
    fn repeated_command_keeps_its_filters_and_no_setting() {
        let arguments = ["--set", "database.url=secret", "retries", "list", "--error", "a b", "--after=7", "--set=a=b"];
        assert_eq!(repeatable(arguments.into_iter().map(str::to_owned)), "retries list --error 'a b'");
    }

    /// Adds the commands that the code below `path` quotes, apart from those in comments and tests.
    fn quoted_commands(path: &Path, commands: &mut Vec<String>) {
        if path.is_dir() {
            for entry in path.read_dir().unwrap() {
                quoted_commands(&entry.unwrap().path(), commands);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            let source = std::fs::read_to_string(path).unwrap();
            let code = source.lines().map(str::trim).take_while(|line| *line != "mod tests {");
            let code = code.filter(|line| !line.starts_with("//")).collect::<Vec<_>>().join("\n").replace("\\\n", "");
            let quoted = code.split("`outbox-relay ").skip(1).filter_map(|rest| rest.split('`').next());
            commands.extend(quoted.map(str::to_owned));
        }
    }

    #[test]
    fn every_command_that_a_message_quotes_is_valid() {
        let mut commands = Vec::new();
        for package in Path::new(env!("CARGO_MANIFEST_DIR")).join("..").read_dir().unwrap() {
            quoted_commands(&package.unwrap().path().join("src"), &mut commands);
        }
        assert!(commands.len() > 60, "{commands:?}");

        // A whole command that is inserted at run time cannot be judged here.
        for command in commands.iter().filter(|command| !command.starts_with('{')) {
            let words = command.replace("{force}", "").replace(" {filter}", "");
            let words =
                words.split(' ').map(|word| if word.contains('{') { "0191d1a200007000800000000000000a" } else { word });
            let parsed = Args::try_parse_from(std::iter::once(STOCK_NAME).chain(words));
            assert!(parsed.is_ok(), "{command}: {}", parsed.unwrap_err());
        }
    }
}
