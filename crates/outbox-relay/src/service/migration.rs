//! Creates and upgrades the tables of a service.

use std::time::Duration;

use outbox_pg::inbox::{HandledTypes, Replicas};
use outbox_pg::migrate;

use super::error::ServiceError;
use super::health::{Member, ServiceHealth};
use crate::HandlerError;

pub(super) async fn migrate_all(health: ServiceHealth) -> Result<(), ServiceError> {
    for member in health.members() {
        if let Err(error) = Box::pin(migrate_one(member)).await {
            return Err(ServiceError::caused(format!("cannot migrate outbox `{}`", member.name), error));
        }
    }
    Ok(())
}

async fn migrate_one(member: &Member) -> Result<(), HandlerError> {
    let schema = &member.database.schema;
    let mut connection = member.database.connect().await?;
    migrate::ensure(&mut connection, schema).await?;
    if let Some(queue) = &member.queue {
        queue.set_up(&mut connection).await?;
    }
    if let Some(inbox) = &member.inbox {
        inbox.create(&mut connection).await?;
        Replicas::new(inbox).create(&mut connection).await?;
        HandledTypes::new(schema.clone(), Duration::ZERO).create(&mut connection).await?;
    }
    Ok(())
}
