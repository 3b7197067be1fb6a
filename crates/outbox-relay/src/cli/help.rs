//! Groups the commands of `--help` by task. clap itself lists all subcommands under one heading.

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
