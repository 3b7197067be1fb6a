//! The layout of `--help`. clap itself lists all subcommands under one heading, and every global option for each.

use super::all_outboxes;

const GROUPS: [(&str, &[&str]); 6] = [
    ("Set up", &["init", "migrate", "provision", "check", "completions"]),
    ("Run", &["run", "console", "enqueue"]),
    ("Inspect and control", &["status", "events", "routes", "scheduled", "audit"]),
    ("Recover from failures", &["blocked", "dead-letters", "retries", "inbox", "replay", "handlers", "gaps"]),
    ("Clean up", &["purge"]),
    ("Use an existing table", &["adopt", "wal"]),
];

/// Changes only the layout of the top-level help, so completions and man pages are unaffected.
pub(super) fn group_commands(command: clap::Command) -> clap::Command {
    // In a format string, `{style}` turns a style on and `{style:#}` turns it off.
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let width = command.get_subcommands().map(|entry| entry.get_name().len()).max().unwrap_or_default();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about).cloned().unwrap_or_default();
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
    }

    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");

    command.help_template(template)
}

/// Hides each global option from the commands that have no use for it.
///
/// clap does not pass a global option on to a command that already has it, so those commands get a hidden copy. They
/// still parse the option, and can say why they refuse it.
pub(super) fn hide_unused_globals(program: clap::Command) -> clap::Command {
    let globals: Vec<clap::Arg> = program.get_arguments().filter(|option| option.is_global_set()).cloned().collect();
    let hide_unused = |command: clap::Command, path: &str| {
        let unused = globals.iter().filter(|option| !accepts(path, option.get_id().as_str()));
        command.args(unused.map(|option| option.clone().hide(true)))
    };

    program.mut_subcommands(|group| {
        let name = group.get_name().to_owned();
        hide_unused(group, &name).mut_subcommands(|command| {
            let path = format!("{name} {}", command.get_name());
            hide_unused(command, &path)
        })
    })
}

/// Whether the command at `path`, such as `blocked list`, accepts a global option. A group, such as `blocked`, does if
/// any of its commands does.
fn accepts(path: &str, option: &str) -> bool {
    match (path, option) {
        ("completions" | "man-pages", _) | ("init", "set" | "outbox") | ("run", "outbox") => false,
        (_, "all_outboxes") => all_outboxes::COMMANDS.iter().any(|command| command.starts_with(path)),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::args::Args;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let command = Args::command();
        let mut visible: Vec<&str> =
            command.get_subcommands().filter(|entry| !entry.is_hide_set()).map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
