//! Looks up and creates a queue.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::http::HttpResponse;
use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_sqs::types::QueueAttributeName as Attribute;
use outbox_aws::error::{Fault, fault_of};
use outbox_core::{BrokerObject, ErrorKind, ObjectState, Provision, ProvisionError, units};
use tokio::time::timeout;

use crate::config::SqsConfig;
use crate::error::SQS;

/// An ordinary outage of a consumer can outlast a shorter retention.
const SHORT_RETENTION: Duration = Duration::from_secs(86_400);

type Attributes = HashMap<Attribute, String>;

/// Provisions the queue that `queue_url` names.
pub(crate) async fn provision(
    client: &Client,
    config: &SqsConfig,
    mode: Provision,
) -> Result<BrokerObject, ProvisionError> {
    let name = config.queue_name();
    let kind = if config.is_fifo() { "FIFO" } else { "standard, without order" };

    if let Some(attributes) = find(client, config).await? {
        let mut queue = BrokerObject::new("queue", name, ObjectState::Exists).with_detail(kind);
        note_redrive_policy(&mut queue, &attributes);
        if let Some(retention) = retention(&attributes) {
            note_retention(&mut queue, retention, config.retention);
        }
        return Ok(queue);
    }

    let detail = format!("{kind}, retention {}", units::format_duration(config.retention));
    if mode != Provision::Create {
        return Ok(BrokerObject::new("queue", name, ObjectState::Missing).with_detail(detail));
    }

    create(client, config).await?;

    // SQS stores the retention in whole seconds.
    let retention = Duration::from_secs(config.retention.as_secs());
    let mut queue = BrokerObject::new("queue", name, ObjectState::Created).with_detail(detail);
    note_retention(&mut queue, retention, config.retention);
    Ok(queue)
}

/// Returns the queue's attributes, or `None` if it does not exist.
async fn find(client: &Client, config: &SqsConfig) -> Result<Option<Attributes>, ProvisionError> {
    let request = client.get_queue_attributes().queue_url(&config.queue_url).attribute_names(Attribute::All);
    let sent = Box::pin(request.send());

    let context = format!("cannot look up queue `{}`", config.queue_name());
    match with_timeout(sent, config.request_timeout, &context).await? {
        Ok(found) => Ok(Some(found.attributes.unwrap_or_default())),
        Err(error) if has_code(&error, "QueueDoesNotExist") || has_code(&error, "NonExistentQueue") => Ok(None),
        Err(error) => Err(refusal(error, &context, "sqs:GetQueueAttributes")),
    }
}

async fn create(client: &Client, config: &SqsConfig) -> Result<(), ProvisionError> {
    let name = config.queue_name();
    let mut request = client
        .create_queue()
        .queue_name(name)
        .attributes(Attribute::MessageRetentionPeriod, config.retention.as_secs().to_string());
    if config.is_fifo() {
        request = request.attributes(Attribute::FifoQueue, "true");
    }
    let sent = Box::pin(request.send());

    let context = format!("cannot create queue `{name}`");
    let response = with_timeout(sent, config.request_timeout, &context).await?;
    let created = response.map_err(|error| refusal(error, &context, "sqs:CreateQueue"))?;

    // SQS creates the queue in the account of the credentials, whichever account the URL names.
    let url = created.queue_url.unwrap_or_default();
    if url != config.queue_url && find(client, config).await?.is_none() {
        return Err(ProvisionError::new(format!("queue `{name}` is at {url}; use that as the queue's URL")));
    }
    Ok(())
}

/// Adds a risk if a redrive policy can break the order of a FIFO queue.
fn note_redrive_policy(queue: &mut BrokerObject, attributes: &Attributes) {
    if is_set(attributes, &Attribute::FifoQueue) && is_set(attributes, &Attribute::RedrivePolicy) {
        queue.add_risk("its redrive policy moves an event aside, and lets later ones overtake it");
    }
}

/// Adds a risk if the queue's retention is short, or a difference if it is not the configured one.
fn note_retention(queue: &mut BrokerObject, retention: Duration, configured: Duration) {
    let text = format!("it deletes unread messages after {}", units::format_duration(retention));
    if retention < SHORT_RETENTION {
        queue.add_risk(text);
    } else if retention.as_secs() != configured.as_secs() {
        queue.add_difference(text);
    }
}

fn is_set(attributes: &Attributes, attribute: &Attribute) -> bool {
    attributes.get(attribute).is_some_and(|value| !value.is_empty() && value != "false")
}

fn retention(attributes: &Attributes) -> Option<Duration> {
    let seconds = attributes.get(&Attribute::MessageRetentionPeriod)?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

async fn with_timeout<T>(sent: impl Future<Output = T>, limit: Duration, context: &str) -> Result<T, ProvisionError> {
    timeout(limit, sent).await.map_err(|_| ProvisionError::new(format!("{context} within request_timeout ({limit:?})")))
}

fn has_code<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>, part: &str) -> bool {
    matches!(fault_of(error), Fault::Refused { code: Some(code), .. } if code.contains(part))
}

/// Builds the error for a failed request. If access was denied, it names the `permission` that the request needs.
fn refusal<E>(error: SdkError<E, HttpResponse>, context: &str, permission: &str) -> ProvisionError
where
    E: Error + ProvideErrorMetadata + Send + Sync + 'static,
{
    let context = if has_code(&error, "AccessDenied") {
        format!("{context} without the permission {permission}")
    } else {
        context.to_owned()
    };
    SQS.request_error(error, ErrorKind::Misconfigured, &context).into()
}
