//! What `check` finds out about each destination's broker.
//!
//! It covers the exchanges, queues, streams and topics that `provision` manages. A destination's topic can be a
//! template such as `{aggregate_type}`. That is checked by rendering it for a sample event.

use outbox_core::{
    BrokerObject, Envelope, ErrorKind, NewEvent, ObjectState, Payload, Provision, ProvisionError, PublishError,
    Publisher,
};

use crate::admin::check::{Finding, Grade};
use crate::cli::brokers::diagnostics;
use crate::cli::settings::DestinationSettings;
use crate::cli::settings::table::Support;

/// Returns the findings about a destination's server and objects, followed by whether it is reachable. An unsafe
/// setting has the grade `risk`.
pub(super) async fn check(destination: &DestinationSettings, publisher: &dyn Publisher, risk: Grade) -> Vec<Finding> {
    match check_health(destination, publisher).await {
        Ok(warnings) => {
            let mut remarks: Vec<Remark> = warnings.into_iter().map(Remark::warning).collect();
            remarks.extend(setup_remarks(destination, publisher, risk).await);
            findings(destination, &remarks, None)
        }
        // The broker was reached, so list its objects. A missing one may explain the error.
        Err(error) if error.kind() == ErrorKind::Misconfigured => {
            let mut remarks = object_remarks(publisher.provision(Provision::Inspect).await, risk);
            remarks.retain(|remark| !remark.text.contains(&error.report()));
            findings(destination, &remarks, Some(&error))
        }
        Err(error) => findings(destination, &[], Some(&error)),
    }
}

/// A finding without the name of its destination or source.
pub(super) struct Remark {
    pub(super) grade: Grade,
    pub(super) text: String,
}

impl Remark {
    const fn warning(text: String) -> Self {
        Self { grade: Grade::Warning, text }
    }
}

/// Runs the publisher's health check, and then any further examination that its broker has. Returns the warnings of the
/// latter.
async fn check_health(
    destination: &DestinationSettings,
    publisher: &dyn Publisher,
) -> Result<Vec<String>, PublishError> {
    publisher.check().await?;
    Box::pin(diagnostics::run(destination)).await
}

/// Reports on a reachable destination's objects and, if none of them is missing, on its sample topic.
async fn setup_remarks(destination: &DestinationSettings, publisher: &dyn Publisher, risk: Grade) -> Vec<Remark> {
    let inspected = publisher.provision(Provision::Inspect).await;
    let lacks_objects =
        inspected.as_ref().is_ok_and(|objects| objects.iter().any(|object| object.state == ObjectState::Missing));

    let mut remarks = object_remarks(inspected, risk);
    if !lacks_objects {
        remarks.extend(unusable_sample_topic(destination, publisher).await.map(Remark::warning));
    }
    remarks
}

fn findings(destination: &DestinationSettings, remarks: &[Remark], error: Option<&PublishError>) -> Vec<Finding> {
    let label = destination.label();
    let mut findings: Vec<Finding> = remarks
        .iter()
        .map(|Remark { grade, text }| Finding::new("broker", *grade, format!("{label}: {text}")))
        .collect();

    findings.push(match error {
        None => Finding::new("broker", Grade::Ok, format!("{label}: the destination is reachable")),
        Some(error) if error.kind() == ErrorKind::Throttled => {
            Finding::new("broker", Grade::Warning, format!("{label}: {}", error.report()))
        }
        Some(error) => Finding::new("broker", Grade::Error, format!("{label}: {}: {}", error.kind(), error.report())),
    });
    findings
}

/// Reports missing objects and different settings, and unsafe ones with the grade `risk`. A failed lookup gives no
/// remark, because a relay's login need not be allowed one.
pub(super) fn object_remarks(inspected: Result<Vec<BrokerObject>, ProvisionError>, risk: Grade) -> Vec<Remark> {
    let remedy = if risk == Grade::Error { "; change that, or accept it with --allow-unsafe" } else { "" };

    let mut remarks = Vec::new();
    for object in inspected.unwrap_or_default() {
        if object.state == ObjectState::Missing {
            remarks.push(Remark::warning(format!("{object} is missing; run `outbox-relay provision --apply`")));
        }
        for setting in &object.risks {
            remarks.push(Remark { grade: risk, text: format!("{object} is unsafe: {setting}{remedy}") });
        }
        for difference in &object.differences {
            remarks.push(Remark::warning(format!("{object} differs: {difference}")));
        }
    }
    remarks
}

/// Renders a sample topic from values that contain dots, to show how they are escaped before any event is sent.
pub(super) fn sample_topic(destination: &DestinationSettings, publisher: &dyn Publisher) -> Option<String> {
    let template = ["topic", "stream", "topic_arn"].into_iter().find_map(|key| destination.broker.read_text(key))?;

    let mut event = NewEvent::new("order", "42", "order.placed", Payload::raw_json("{}"));
    for name in header_names(&template) {
        event = event.with_header(name, "header.value");
    }

    let envelope = Envelope::new(1, uuid::Uuid::nil().into(), event);
    Some(publisher.topic(&envelope).into_owned())
}

/// Returns the names in a template's `{header:NAME}` and `{header:NAME:tokens}` placeholders.
fn header_names(template: &str) -> impl Iterator<Item = &str> {
    let placeholders = template.split("{header:").skip(1).filter_map(|rest| rest.split('}').next());
    placeholders.map(|placeholder| placeholder.trim_end_matches(":tokens"))
}

/// Returns a warning if a template's sample topic has no NATS stream or Kafka topic.
async fn unusable_sample_topic(destination: &DestinationSettings, publisher: &dyn Publisher) -> Option<String> {
    let Support::Enabled { build } = destination.broker.support() else { return None };
    let is_template = destination.broker.read_text("topic")?.contains('{');
    if !is_template {
        return None;
    }

    // A publisher's health check can test its topic only if that has no placeholders. So build a second publisher whose
    // topic is the sample, and check that.
    let sample = sample_topic(destination, publisher)?;
    let fixed = build(&destination.broker.with_text("topic", &sample), destination).ok()?;
    let checked = fixed.check().await;
    fixed.close().await;

    match checked {
        Err(error) if error.kind() == ErrorKind::Misconfigured => {
            Some(format!("the sample topic cannot be used: {}", error.report()))
        }
        _ => None,
    }
}
