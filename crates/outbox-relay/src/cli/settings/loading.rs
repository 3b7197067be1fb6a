//! The steps from the file, the environment and `--set` to validated settings.
//!
//! The three inputs are first merged into `MergedValues` as unparsed values. `resolve` parses those, and `model` builds
//! the settings from the result. Each step continues after an error, so that one run reports as many as possible.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use super::lookup::Lookup;
use super::merged::MergedValues;
use super::registry::{Registry, compiled_in};
use super::table::Broker;
#[cfg(feature = "traces")]
use super::traces::otel::OtelVariables;
use super::{DEFAULT_FILE, Inputs, Needs, Settings};
use super::{consumer, destinations, flags, indexes, model, route_urls, text_file, token_file, toml_file, variables};
use crate::admin::failure::problem::{InvalidInput, MAX_PROBLEMS};

/// Loads and validates the configuration against the given publisher registry.
///
/// # Errors
/// Every problem found.
pub(crate) fn load(inputs: &Inputs, needs: Needs, brokers: &'static [Broker]) -> Result<Settings, Vec<InvalidInput>> {
    load_with(inputs, needs, Registry::new(brokers, &compiled_in(brokers)))
}

/// Like [`load`], with a given registry of keys and brokers.
pub(super) fn load_with(inputs: &Inputs, needs: Needs, registry: Registry) -> Result<Settings, Vec<InvalidInput>> {
    let mut merged = MergedValues { registry, ..MergedValues::default() };
    add_file(&mut merged, inputs);
    variables::add(&mut merged, &inputs.env);
    flags::add(&mut merged, &inputs.overrides);
    indexes::check(&mut merged);
    let (mut values, invalid_values) = route_urls::expand_and_resolve(&mut merged);

    // Add the defaults that depend on other keys.
    destinations::add_debezium_topic_defaults(&mut values, &merged);
    consumer::add_webhook_response_defaults(&mut values, &merged);

    #[cfg(feature = "traces")]
    let mut otel = OtelVariables::new(&inputs.env);
    #[cfg(feature = "traces")]
    otel.add_endpoint(&mut values);

    let mut problems = merged.problems.clone();
    problems.extend(invalid_values);
    if problems.len() > MAX_PROBLEMS {
        problems.truncate(MAX_PROBLEMS);
        problems.push(InvalidInput::new("config", "has more problems").remedy("fix these first"));
        return Err(problems);
    }
    if merged.has_fatal_error {
        return Err(problems);
    }

    let lookup = Lookup { values: &values, merged: &merged };
    let mut settings = model::build(&lookup, needs, problems)?;

    if settings.admin.token.is_none() && merged.has_file {
        settings.admin.token = token_file::beside(file_path(inputs));
    }
    settings.config_flags = inputs.config_flags();
    #[cfg(feature = "traces")]
    {
        settings.trace_warnings = otel.complete(settings.traces.as_mut(), &values);
    }
    Ok(settings)
}

fn file_path(inputs: &Inputs) -> &Path {
    inputs.file.as_deref().unwrap_or(Path::new(DEFAULT_FILE))
}

/// Adds the file that `--config` names, or else the default file if it exists.
fn add_file(merged: &mut MergedValues, inputs: &Inputs) {
    let path = file_path(inputs);
    let file = File::open(path);
    let is_missing = file.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    if is_missing && inputs.file.is_none() {
        return;
    }
    merged.has_file = true;

    let name = path.display().to_string();
    match file.and_then(text_file::read) {
        Ok(text) => toml_file::add(merged, &name, &text),
        Err(error) => {
            // A file's content or a URL in place of the path would have its passwords printed.
            let may_be_secret = name.contains('\n') || name.contains("://");
            let shown = if may_be_secret { outbox_tls::HIDDEN_NAME.to_owned() } else { format!("`{name}`") };
            merged.report_fatal(InvalidInput::new("--config", format!("{shown} can't be read: {error}")));
        }
    }
}
