//! `init`: creates a starter configuration file.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

use super::output::{Output, print_report};
use crate::admin::failure::CommandError;
use crate::cli::brokers::custom;
use crate::cli::settings::compiled_in;
use crate::cli::settings::table::{Broker, State};

pub(super) fn init(
    brokers: &[Broker],
    broker: &str,
    route: Option<&str>,
    path: Option<&Path>,
    output: Output,
) -> Result<(), CommandError> {
    let path = path.unwrap_or(Path::new("outbox.toml"));
    let name = format!("name = {:?}", route.unwrap_or("events"));
    let text = render(brokers, broker, &compiled_in(brokers))?.replacen(r#"name = "events""#, &name, 1);
    create(path, &text).map_err(|error| {
        CommandError::Failed(match error.kind() {
            io::ErrorKind::AlreadyExists => format!("{path:?} already exists; choose another file with --config"),
            _ => format!("cannot create {path:?}: {error}"),
        })
    })?;
    let text = format!("created {path:?}; edit the addresses in it, then run `outbox-relay migrate up`");
    print_report(output, &text, &serde_json::json!({ "file": path.to_string_lossy(), "broker": broker }))
}

fn render(brokers: &[Broker], broker: &str, available: &[&str]) -> Result<String, CommandError> {
    let Some(entry) = brokers.iter().find(|entry| entry.name == broker) else {
        return Err(CommandError::Usage(format!("unknown broker {broker:?}; available: {}", available.join(", "))));
    };
    if !available.contains(&broker) {
        return Err(CommandError::Usage(format!(
            "this binary lacks {broker}; reinstall it with --features cli,{broker}"
        )));
    }
    let table = if let State::Custom(_) = entry.state { custom::template(entry) } else { (entry.init_template)() };
    Ok(format!("{}{table}", super::program::in_examples(include_str!("header.toml"))))
}

/// Creates a file that only its owner can read, since it may hold credentials.
fn create(path: &Path, text: &str) -> io::Result<()> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let written = options.write(true).create_new(true).open(path)?.write_all(text.as_bytes());
    // Remove a partly written file, because `init` refuses to overwrite one and could not be run again.
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::brokers::ALL;

    #[test]
    fn every_broker_has_a_config_template_that_is_available_only_with_its_cargo_feature() {
        for name in ALL.iter().map(|broker| broker.name) {
            assert!(render(ALL, name, &[name]).unwrap().contains(&format!("[route.{name}]")));
            assert!(
                matches!(render(ALL, name, &[]), Err(CommandError::Usage(text)) if text.ends_with(&format!("cli,{name}")))
            );
        }
    }
}
