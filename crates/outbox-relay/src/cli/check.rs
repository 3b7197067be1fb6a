//! `check`: validates the configuration and, with `--connect`, the database and brokers.

use outbox_core::{Envelope, ErrorKind, NewEvent, Payload, Publisher, Routes};
use serde::Serialize;

use super::output::{Output, print_report};
use crate::admin::AdminService;
use crate::admin::check::Finding;
use crate::admin::failure::CommandError;
use crate::cli::settings::table::State;
use crate::cli::settings::{DestinationSettings, RouteSettings, Settings, Shown, for_admin, joined};

/// The maximum number of routes that one warning names.
const MAX_NAMES: usize = 5;

#[derive(Debug, Default, Serialize)]
struct Report {
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Vec<Shown>>,
    findings: Vec<Finding>,
}

pub(crate) async fn run(
    mut admin: AdminService,
    settings: &Settings,
    connect: bool,
    show: bool,
    output: Output,
) -> Result<(), CommandError> {
    let mut report = Report { config: show.then(|| settings.shown.clone()), findings: Vec::new() };
    // Publishers validate their own configuration, so they are built even without --connect.
    let publishers = crate::cli::brokers::connect(settings)?;
    report.findings.push(Finding::new("config", "ok", "the configuration is valid".to_owned()));
    report.splits(settings);
    let warnings = crate::cli::settings::warnings::all(settings);
    report.findings.extend(warnings.into_iter().map(|text| Finding::new("config", "warning", text)));
    report.findings.extend(
        settings
            .destinations()
            .zip(&publishers)
            .filter_map(|(destination, publisher)| sample_topic(destination, publisher.as_ref())),
    );
    if connect {
        report.findings.extend(match settings.outboxes {
            Some(_) => super::outboxes::check(settings).await?,
            None => admin.check(&for_admin::requirements(settings), true).await,
        });
        // Check capture only if the database check passed. Otherwise it would only repeat the connection error.
        let is_reachable = |finding: &Finding| (finding.about, finding.severity) == ("database", "ok");
        if settings.outboxes.is_none() && report.findings.iter().any(is_reachable) {
            report.findings.extend(for_admin::capture_service(settings)?.check().await);
        }
        if let Some(source) = &settings.source {
            let database = settings.database.pg.as_ref().filter(|_| report.findings.iter().any(is_reachable));
            report.findings.extend(Box::pin(super::source::check(source, database)).await?);
        }
        for (destination, publisher) in settings.destinations().zip(&publishers) {
            if destination.broker.discards() {
                continue;
            }
            report.broker(destination, publisher.as_ref()).await;
        }
    }
    for publisher in publishers {
        publisher.close().await;
    }
    print_report(output, &report.text(), &report)?;
    let errors = report.findings.iter().filter(|item| item.severity == "error").count();
    match errors {
        0 => Ok(()),
        1 => Err(CommandError::Failed("1 check failed".to_owned())),
        _ => Err(CommandError::Failed(format!("{errors} checks failed"))),
    }
}

/// Renders a sample topic from values that contain dots, to show how they are escaped before any event is sent.
fn sample_topic(destination: &DestinationSettings, publisher: &dyn Publisher) -> Option<Finding> {
    let template = ["topic", "stream", "topic_arn"].into_iter().find_map(|key| destination.broker.text(key))?;
    let headers = template.split("{header:").skip(1).filter_map(|rest| rest.split('}').next());
    let event = NewEvent::new("order", "42", "order.placed", Payload::raw_json("{}"));
    let event = headers.fold(event, |event, name| event.with_header(name.trim_end_matches(":tokens"), "header.value"));
    let event = Envelope::new(1, uuid::Uuid::nil().into(), event);
    let (label, topic) = (destination.label(), publisher.topic(&event));
    Some(Finding::new("config", "ok", format!("{label}: sample topic for event `order.placed` of order 42: `{topic}`")))
}

impl Report {
    /// Warns about routes that may split an aggregate's events between them, because order is not preserved across
    /// routes.
    fn splits(&mut self, settings: &Settings) {
        // Discarded events have no order to keep.
        let delivers =
            |route: &&RouteSettings| !route.destinations.iter().all(|destination| destination.broker.discards());
        let names =
            settings.routes.iter().filter(delivers).map(|route| (&route.config.name, route.config.filter.clone()));
        let Ok(routes) = Routes::new(names) else { return }; // configuration loading reports this error
        let name = |place: usize| routes.iter().nth(place).map(|(name, _)| name).unwrap_or_default();
        for same_first in routes.splits().chunk_by(|one, other| one.0 == other.0) {
            let Some((first, _)) = same_first.first() else { continue };
            let mut others: Vec<String> = same_first.iter().map(|(_, second)| format!("`{}`", name(*second))).collect();
            if others.len() > MAX_NAMES {
                let more = others.split_off(MAX_NAMES).len();
                others.push(format!("{more} more"));
            }
            let text = format!(
                "routes `{}` and {} may split an aggregate's events by type, and order is not preserved across \
                 routes; match only by aggregate_type to preserve it",
                name(*first),
                joined(&others)
            );
            self.findings.push(Finding::new("config", "warning", text));
        }
    }

    async fn broker(&mut self, settings: &DestinationSettings, publisher: &dyn Publisher) {
        let label = settings.label();
        let checked = match (publisher.check().await, settings.broker.state()) {
            (Ok(()), State::Enabled { examine: Some(examine), .. }) => examine(&settings.broker, settings).await,
            (checked, _) => checked.map(|()| Vec::new()),
        };
        self.findings
            .extend(checked.iter().flatten().map(|text| Finding::new("broker", "warning", format!("{label}: {text}"))));
        let item = match checked {
            Ok(_) => Finding::new("broker", "ok", format!("{label}: the destination is reachable")),
            Err(error) if error.kind() == ErrorKind::Throttled => {
                Finding::new("broker", "warning", format!("{label}: {}", error.report()))
            }
            Err(error) => Finding::new("broker", "error", format!("{label}: {}: {}", error.kind(), error.report())),
        };
        self.findings.push(item);
    }

    fn text(&self) -> String {
        let shown = self.config.iter().flatten();
        let shown = shown.map(|Shown { key, value, origin }| format!("{key} = {value}  # {origin}\n"));
        let findings = self.findings.iter().map(|item| format!("{}: {}: {}\n", item.about, item.severity, item.text));
        shown.chain(findings).collect()
    }
}
