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
use crate::connection::request_overrides;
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
    let path = config.queue_url.split('?').next().unwrap_or_default();
    let name = path.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let kind = if config.is_fifo() { "FIFO" } else { "standard, without order" };
    let object = |state| BrokerObject::new("queue", name, state);
    if let Some(attributes) = find(client, config, name).await? {
        return Ok(compare(object(ObjectState::Exists).with_detail(kind), &attributes, config.retention));
    }
    let detail = format!("{kind}, retention {}", units::format_duration(config.retention));
    if mode != Provision::Create {
        return Ok(object(ObjectState::Missing).with_detail(detail));
    }
    let mut request = client
        .create_queue()
        .queue_name(name)
        .attributes(Attribute::MessageRetentionPeriod, config.retention.as_secs().to_string());
    if config.is_fifo() {
        request = request.attributes(Attribute::FifoQueue, "true");
    }
    let sent = Box::pin(request.customize().config_override(request_overrides(config)).send());
    let context = format!("cannot create queue `{name}`");
    let created =
        respond(sent, config, &context).await?.map_err(|error| refusal(error, &context, "sqs:CreateQueue"))?;
    // SQS creates the queue in the account of the credentials, whichever account the URL names.
    let url = created.queue_url.unwrap_or_default();
    if url != config.queue_url && find(client, config, name).await?.is_none() {
        return Err(ProvisionError::new(format!("queue `{name}` is at {url}; use that as the queue's URL")));
    }
    let attributes = Attributes::from([(Attribute::MessageRetentionPeriod, config.retention.as_secs().to_string())]);
    Ok(compare(object(ObjectState::Created).with_detail(detail), &attributes, config.retention))
}

fn compare(mut object: BrokerObject, attributes: &Attributes, wanted: Duration) -> BrokerObject {
    let has = |attribute| attributes.get(&attribute).is_some_and(|value| !value.is_empty() && value != "false");
    if has(Attribute::FifoQueue) && has(Attribute::RedrivePolicy) {
        object.add_risk("its redrive policy moves an event aside, and lets later ones overtake it");
    }
    let retention = attributes.get(&Attribute::MessageRetentionPeriod).and_then(|seconds| seconds.parse().ok());
    if let Some(retention) = retention.map(Duration::from_secs) {
        let text = format!("it deletes unread messages after {}", units::format_duration(retention));
        if retention < SHORT_RETENTION {
            object.add_risk(text);
        } else if retention.as_secs() != wanted.as_secs() {
            object.add_difference(text);
        }
    }
    object
}

async fn find(client: &Client, config: &SqsConfig, name: &str) -> Result<Option<Attributes>, ProvisionError> {
    let request = client.get_queue_attributes().queue_url(&config.queue_url).attribute_names(Attribute::All);
    let sent = Box::pin(request.customize().config_override(request_overrides(config)).send());
    let context = format!("cannot look up queue `{name}`");
    match respond(sent, config, &context).await? {
        Ok(found) => Ok(Some(found.attributes.unwrap_or_default())),
        Err(error) if has_code(&error, "QueueDoesNotExist") || has_code(&error, "NonExistentQueue") => Ok(None),
        Err(error) => Err(refusal(error, &context, "sqs:GetQueueAttributes")),
    }
}

async fn respond<T>(sent: impl Future<Output = T>, config: &SqsConfig, context: &str) -> Result<T, ProvisionError> {
    let limit = config.request_timeout;
    let late = |_| ProvisionError::new(format!("{context} within request_timeout ({limit:?})"));
    timeout(limit, sent).await.map_err(late)
}

fn has_code<E: ProvideErrorMetadata>(error: &SdkError<E, HttpResponse>, part: &str) -> bool {
    matches!(fault_of(error), Fault::Refused { code: Some(code), .. } if code.contains(part))
}

fn refusal<E>(error: SdkError<E, HttpResponse>, context: &str, permission: &str) -> ProvisionError
where
    E: Error + ProvideErrorMetadata + Send + Sync + 'static,
{
    let context = match has_code(&error, "AccessDenied") {
        true => format!("{context} without the permission {permission}"),
        false => context.to_owned(),
    };
    SQS.request_error(error, ErrorKind::Misconfigured, &context).into()
}
