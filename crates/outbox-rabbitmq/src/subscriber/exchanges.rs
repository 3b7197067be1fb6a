//! The exchanges to which a subscriber's queue is bound.

use outbox_core::{BrokerObject, ObjectState, ProvisionError, units};

use super::config::RabbitMqSubscriberConfig;
use crate::encode::MAX_SHORT_STRING_BYTES;
use crate::provision::{ALL_KEYS, Provisioner};

/// Provisions the queue, its exchanges and the bindings between them.
pub(super) async fn provision(
    provisioner: &Provisioner<'_>,
    config: &RabbitMqSubscriberConfig,
) -> Result<Vec<BrokerObject>, ProvisionError> {
    let names = names(provisioner, &config.connection.exchange).await?;
    if names.is_empty() {
        let advice = "set `exchange`, or list the queue in the publisher's `bindings`";
        let binding = BrokerObject::new("binding", format!("* -> {}", config.queue), ObjectState::Manual);
        return Ok(vec![provisioner.queue(&config.queue).await?, binding.with_detail(advice)]);
    }
    match &config.bindings()[..] {
        [] => provisioner.exchanges_and_queues(&names, &[(&config.queue, ALL_KEYS)], true).await,
        bindings => provisioner.exchanges_and_queues(&names, bindings, false).await,
    }
}

/// Fails if one of the listed exchanges does not exist. AMQP cannot show whether the queue is bound to the others.
pub(super) async fn check(provisioner: &Provisioner<'_>, list: &str) -> Result<(), ProvisionError> {
    let names = names(provisioner, list).await?;
    let missing = provisioner.missing_exchanges(&names).await?;
    let Some(name) = missing.first() else { return Ok(()) };
    Err(ProvisionError::new(format!(
        "exchange `{name}` does not exist, so the queue receives nothing from it; correct `exchange`, or run \
         `outbox-relay provision --apply`"
    )))
}

/// Splits a list of exchanges. A name may contain commas, so the text is one name if only that exchange exists.
async fn names(provisioner: &Provisioner<'_>, list: &str) -> Result<Vec<String>, ProvisionError> {
    let mut names = units::split(list);
    names.retain(|name| !name.is_empty());
    names.sort();
    names.dedup();
    let whole = vec![list.to_owned()];
    let is_one_name = list.contains(',')
        && list.len() <= MAX_SHORT_STRING_BYTES
        && provisioner.missing_exchanges(&whole).await?.is_empty()
        && provisioner.missing_exchanges(&names).await? == names;
    Ok(if is_one_name { whole } else { names })
}
