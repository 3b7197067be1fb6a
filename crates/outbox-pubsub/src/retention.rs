//! Finds out whether a topic keeps its messages. With neither a subscription nor retention, it acknowledges and drops
//! them.

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::client::Api;
use crate::error::Failure;

/// Returns `false` if the topic would drop a message, and `true` if it would not or the account may not look.
pub(crate) async fn keeps_messages(api: &Api<'_>, topic_path: &str) -> Result<bool, Failure> {
    #[derive(Deserialize)]
    struct Page {
        #[serde(default)]
        subscriptions: Vec<IgnoredAny>,
    }

    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Topic {
        message_retention_duration: Option<IgnoredAny>,
    }

    let lookup = async {
        let page: Page = api.get(&format!("{topic_path}/subscriptions?pageSize=1")).await?;
        if !page.subscriptions.is_empty() {
            return Ok(true);
        }

        let topic: Topic = api.get(topic_path).await?;
        Ok::<_, Failure>(topic.message_retention_duration.is_some())
    };

    match lookup.await {
        Err(failure) if failure.status() == Some("PERMISSION_DENIED") && !failure.denies_every_request() => Ok(true),
        result => result,
    }
}
