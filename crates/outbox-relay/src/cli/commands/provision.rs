//! `provision`: shows and creates what the routes and the sources need at their brokers.
//!
//! `--output json` prints `targets`, each with its `route`, `destination`, `error` and `objects`. A source has a
//! `consumer`, and its `route` is `null`. An object has `kind`, `name`, `state`, `detail`, `differences` and `risks`.
//! One that `--grow` has enlarged has the state `exists` and `"grown": true`.

use std::collections::BTreeSet;

use outbox_core::{BrokerObject, ObjectState, Provision, ProvisionError};
use serde::Serialize;

use crate::admin::failure::CommandError;
use crate::cli::print::output::{Output, print_report};
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, Settings};
use crate::cli::{brokers, source};

pub(crate) const EXAMPLES: &str = "\
Examples:
  outbox-relay provision
  outbox-relay provision --apply --output json";

pub(crate) async fn run(
    selection: &Selection<'_>,
    mode: Provision,
    accepts_risks: bool,
    output: Output,
) -> Result<(), CommandError> {
    // The order matters. The main outbox is listed before the consumers, and its publishers know the subjects of a NATS
    // stream that a consumer only reads, so they should be the ones to create it.
    let mut report = Report::default();
    for outbox in selection.destination_owners() {
        report.targets.extend(provision_outbox(selection.settings, outbox, mode).await?);
    }

    print_report(output, &report.text(), &report)?;
    report.ensure_success()?;
    if accepts_risks { Ok(()) } else { report.ensure_safe() }
}

/// Provisions the sources of an outbox, and then its destinations.
async fn provision_outbox(settings: &Settings, outbox: &Outbox, mode: Provision) -> Result<Vec<Target>, CommandError> {
    let publishers = brokers::connect(outbox.destinations())?;
    let mut targets = Vec::new();

    if let Some(consumer) = outbox.consumer() {
        for source in &consumer.sources {
            let subscriber = source::subscriber(source)?;
            let result = source::provision(settings, outbox, subscriber, mode).await;
            targets.push(Target::new(outbox, source.label(consumer), result));
        }
    }

    for (destination, publisher) in outbox.destinations().zip(publishers) {
        let result = publisher.provision(mode).await;
        targets.push(Target {
            route: Some(destination.route.name.clone()),
            destination: destination.name.clone(),
            ..Target::new(outbox, destination.label(), result)
        });
        publisher.close().await;
    }
    Ok(targets)
}

#[derive(Debug, Default, Serialize)]
struct Report {
    targets: Vec<Target>,
}

impl Report {
    fn text(&self) -> String {
        let mut lines: Vec<String> = self.targets.iter().flat_map(Target::lines).collect();

        let mut objects = self.targets.iter().flat_map(|target| &target.objects);
        if objects.any(|object| object.state == ObjectState::Missing.as_str()) {
            lines.push("run `outbox-relay provision --apply` to create what is missing".to_owned());
        }
        lines.join("\n")
    }

    /// Fails if any target has an error.
    fn ensure_success(&self) -> Result<(), CommandError> {
        let failed: Vec<&str> =
            self.targets.iter().filter(|target| target.error.is_some()).map(|target| target.label.as_str()).collect();
        if failed.is_empty() {
            return Ok(());
        }
        Err(CommandError::Failed(format!("provisioning failed for {}", failed.join("; "))))
    }

    /// Fails if any object has a setting that can lose or reorder events.
    fn ensure_safe(&self) -> Result<(), CommandError> {
        let objects = self.targets.iter().flat_map(|target| &target.objects);
        let at_risk: BTreeSet<String> = objects
            .filter(|object| !object.risks.is_empty())
            .map(|object| format!("{} `{}`", object.kind, object.name))
            .collect();
        if at_risk.is_empty() {
            return Ok(());
        }

        Err(CommandError::Failed(format!(
            "{} can lose or reorder events; change the settings, or accept them with --allow-unsafe",
            Vec::from_iter(at_risk).join(", ")
        )))
    }
}

/// A destination of a route, or a source.
#[derive(Debug, Serialize)]
struct Target {
    /// How the text names it.
    #[serde(skip)]
    label: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer: Option<String>,
    /// `None` for a source.
    route: Option<String>,
    destination: Option<String>,
    objects: Vec<Object>,
    error: Option<String>,
}

impl Target {
    fn new(outbox: &Outbox, label: String, result: Result<Vec<BrokerObject>, ProvisionError>) -> Self {
        let error = result.as_ref().err().map(ToString::to_string);
        let objects = result.unwrap_or_default().into_iter().map(Object::from).collect();
        let consumer = outbox.consumer().map(|consumer| consumer.name.clone());
        Self { label, consumer, route: None, destination: None, objects, error }
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![self.label.clone()];
        if let Some(error) = &self.error {
            lines.push(format!("  error    {error}"));
        } else if self.objects.is_empty() {
            lines.push("  nothing to create".to_owned());
        }

        lines.extend(self.objects.iter().flat_map(Object::lines));
        lines
    }
}

/// A [`BrokerObject`], as it is printed.
#[derive(Debug, Serialize)]
struct Object {
    kind: &'static str,
    name: String,
    state: &'static str,
    /// `--grow` has raised its limit. Its `state` is `exists`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    grown: bool,
    detail: String,
    differences: Vec<String>,
    risks: Vec<String>,
}

impl Object {
    fn lines(&self) -> Vec<String> {
        let Self { kind, name, detail, .. } = self;
        let state = if self.grown { "grown" } else { self.state };
        let separator = if detail.is_empty() { "" } else { ": " };

        let mut lines = vec![format!("  {state:<8} {kind} `{name}`{separator}{detail}")];
        lines.extend(self.differences.iter().map(|difference| format!("           differs: {difference}")));
        lines.extend(self.risks.iter().map(|risk| format!("           unsafe: {risk}")));
        lines
    }
}

impl From<BrokerObject> for Object {
    fn from(object: BrokerObject) -> Self {
        let BrokerObject { kind, name, state, detail, differences, risks, has_grown, .. } = object;
        Self { kind, name, state: state.as_str(), grown: has_grown, detail, differences, risks }
    }
}
