//! Help output: every command has a description, and every command with arguments has an example.

use crate::cli::binary::relay;

#[test]
fn help_lists_options_and_examples_for_every_command() {
    let directory = tempfile::tempdir().unwrap();
    let check = |args: &[&str], parts: &[&str]| {
        let done = relay(directory.path(), args, &[], "");
        assert_eq!(done.code, Some(0), "{done:?}");
        for part in parts {
            assert!(done.stdout.contains(part), "{args:?} lacks {part:?}:\n{}", done.stdout);
        }
    };
    check(&["--help"], &["run", "migrate", "check", "status", "enqueue", "Examples:", "Exit codes: 0 success"]);
    check(&["-h"], &["\n\nSet up:\n  init ", "\n\nRecover from failures:\n  blocked       List", "\n\nOptions:\n"]);
    check(&["init", "--help"], &["--name", "--publish", "Examples:"]);
    check(&["run", "--help"], &["SIGTERM", "/readyz", "--until-idle", "Examples:"]);
    check(&["migrate", "--help"], &["up", "status", "sql"]);
    check(&["migrate", "sql", "--help"], &["--no-doorbell", "psql"]);
    check(&["migrate", "roles", "--help"], &["outbox_relay", "psql"]);
    check(&["check", "--help"], &["--connect", "--show", "Examples:"]);
    check(&["status", "--help"], &["--output", "Example:"]);
    check(&["dead-letters", "--help"], &["list", "show", "redrive", "discard", "Examples:"]);
    check(&["dead-letters", "list", "--help"], &["--kind", "--since", "--before", "Examples:"]);
    check(&["dead-letters", "show", "--help"], &["EVENT_ID", "Example:"]);
    check(&["dead-letters", "redrive", "--help"], &["--rate", "--new-id", "--dry-run", "Examples:"]);
    check(&["dead-letters", "discard", "--help"], &["--reason", "--dry-run", "Example:"]);
    check(&["events", "discard", "--help"], &["--reason", "--dry-run", "Running relays pause", "Examples:"]);
    check(&["retries", "--help"], &["list", "Examples:"]);
    check(&["retries", "list", "--help"], &["--after", "--kind", "Examples:"]);
    check(&["blocked", "--help"], &["list", "retry", "skip", "Examples:"]);
    check(&["blocked", "list", "--help"], &["--after", "--aggregate-id", "Examples:"]);
    check(&["blocked", "retry", "--help"], &["--all", "--dry-run", "Example:"]);
    check(&["blocked", "skip", "--help"], &["--event-id", "--reason", "Example:"]);
    check(&["replay", "--help"], &["--since", "--new-id", "--rate", "--dry-run", "Examples:"]);
    check(&["purge", "--help"], &["--before", "--dead-letters", "--dry-run", "Examples:"]);
    check(&["scheduled", "--help"], &["list", "cancel", "Examples:"]);
    for (command, time) in [
        ("dead-letters list", "became dead letters"),
        ("dead-letters reasons", "became dead letters"),
        ("blocked skip", "became blocked"),
        ("retries now", "last failed"),
        ("scheduled cancel", "were written, whenever they are due,"),
        ("events discard", "were written"),
        ("events list", "or else were written"),
        ("replay", "were published"),
        ("inbox verify", "were published"),
    ] {
        let args: Vec<&str> = command.split(' ').chain(["--help"]).collect();
        check(&args, &[&format!("{time} since TIME"), &format!("{time} before TIME")]);
    }
    check(&["scheduled", "list", "--help"], &["--since", "--aggregate-id", "Examples:"]);
    check(&["scheduled", "cancel", "--help"], &["--all", "--dry-run", "--reason", "Examples:"]);
    check(&["enqueue", "--help"], &["--aggregate-id", "--in", "--at", "payload_base64", "Examples:"]);
    check(&["-V"], &[env!("CARGO_PKG_VERSION")]);
    check(&["--version"], &[env!("CARGO_PKG_VERSION"), "\ncommit: ", "\nfeatures: stdout"]);
    check(&["completions", "--help"], &["bash", "zsh", "Examples:"]);
}

#[test]
fn help_ends_its_options_with_the_global_ones_that_the_command_accepts() {
    let directory = tempfile::tempdir().unwrap();
    for (command, expected) in [
        ("blocked", "--config --set --outbox --all-outboxes --output"),
        ("blocked list", "--config --set --outbox --all-outboxes --output"),
        ("migrate roles", "--config --set --outbox --all-outboxes --output"),
        ("migrate up", "--config --set --outbox --output"),
        ("status", "--config --set --outbox --output"),
        ("run", "--config --set --output"),
        ("init", "--config --output"),
        ("completions", ""),
    ] {
        let args: Vec<&str> = command.split(' ').chain(["-h"]).collect();
        let help = relay(directory.path(), &args, &[], "").stdout;
        let (own, global) = help.split_once("\nGlobal options:\n").unwrap_or((help.as_str(), ""));
        assert!(own.contains("\nOptions:\n"), "{help}");

        let first_words = global.lines().filter_map(|line| line.split_whitespace().next());
        let listed: Vec<&str> = first_words.filter(|word| word.starts_with("--")).collect();
        assert_eq!(listed.join(" "), expected, "{help}");
    }
}

#[test]
fn completions_and_man_pages_list_commands_without_a_configuration() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("outbox.toml"), "not = 'a configuration'").unwrap();
    for shell in ["bash", "zsh", "fish"] {
        let done = relay(directory.path(), &["completions", shell], &[], "");
        assert!(done.code == Some(0) && done.stdout.contains("dead-letters"), "{done:?}");
    }
    let done = relay(directory.path(), &["man-pages", "."], &[], "");
    assert_eq!(done.code, Some(0), "{done:?}");
    let page = std::fs::read_to_string(directory.path().join("outbox-relay-dead-letters-redrive.1")).unwrap();
    assert!(page.starts_with(".ie") && page.contains("\\-\\-rate"), "{page}");
    assert_eq!(relay(directory.path(), &["man-pages", "absent"], &[], "").code, Some(1));
}
