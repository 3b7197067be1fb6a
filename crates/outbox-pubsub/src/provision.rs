//! Inspects and creates a topic and its subscriptions, and reports the settings that can lose or reorder events.

use outbox_core::{BrokerObject, ObjectState, Provision, ProvisionError};
use reqwest::Method;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};

use crate::client::{Api, Client};
use crate::config::PubSubConfig;
use crate::error::Failure;

/// How long a created topic keeps messages, so that a subscription that is created later can still get them.
const TOPIC_RETENTION_DAYS: u32 = 7;
const SECONDS_PER_DAY: u32 = 86_400;
/// The number of a topic's subscriptions that are inspected.
const MAX_INSPECTED: usize = 20;
/// A time before every message.
const BEGINNING: &str = "2000-01-01T00:00:00Z";
const PUBLISH_PERMISSION: &str = "pubsub.topics.publish";

const NO_SUBSCRIPTION: &str = "it has no subscription, so its events wait in the outbox, or in the topic if that has \
                               retention; set `subscriptions`, or create one with ordering";
const NO_ORDERING: &str = "it has no message ordering, so it can deliver an aggregate's events in any order";
const NO_REGION: &str = "order holds only while every relay reaches the same region; set `region`";

/// Returns the topic, followed by its subscriptions. With [`Provision::Create`], first creates the missing ones.
pub(crate) async fn run(
    api: &Api<'_>,
    client: &Client,
    config: &PubSubConfig,
    mode: Provision,
) -> Result<Vec<BrokerObject>, ProvisionError> {
    let provisioner = Provisioner { api, client, topic_path: client.topic_path(&config.topic), mode };

    let mut topic = provisioner.provision_topic(&config.topic).await?;
    let attached = match topic.state {
        ObjectState::Exists | ObjectState::Created => provisioner.attached_subscriptions().await?,
        _ => Attached::Unknown,
    };

    let mut subscriptions = provisioner.provision_subscriptions(&config.subscriptions, &attached).await?;
    subscriptions.extend(provisioner.describe_other_subscriptions(&config.subscriptions, &attached).await);

    let has_receiver = subscriptions.iter().any(|subscription| subscription.state != ObjectState::Missing);
    if attached.is_known_to_be_empty() && !has_receiver {
        topic.add_difference(NO_SUBSCRIPTION);
    }
    add_region_risk(&mut topic, config);

    let mut objects = vec![topic];
    objects.extend(subscriptions);
    Ok(objects)
}

/// Describes a template's topics, whose names are not known in advance.
pub(crate) fn templated_topic(config: &PubSubConfig) -> BrokerObject {
    let advice = "create each topic in Google Cloud, with a subscription that has message ordering";
    let mut topic = BrokerObject::new("topic", &config.topic, ObjectState::Manual).with_detail(advice);

    add_region_risk(&mut topic, config);
    topic
}

/// Says why the account may not publish. Returns `None` if it may, or if that is unknown. Asking needs no permission.
pub(crate) async fn publish_denial(api: &Api<'_>, topic_path: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Granted {
        #[serde(default)]
        permissions: Vec<String>,
    }

    let path = format!("{topic_path}:testIamPermissions");
    let reason = match api.send::<Granted>(Method::POST, &path, &json!({ "permissions": [PUBLISH_PERMISSION] })).await {
        Ok(granted) if granted.permissions.is_empty() => {
            format!("the account lacks {PUBLISH_PERMISSION}, or the topic does not exist")
        }
        Err(failure) if matches!(failure.status(), Some("PERMISSION_DENIED" | "NOT_FOUND")) => {
            failure.into_publish_error().report()
        }
        _ => return None,
    };
    Some(format!("the relay cannot publish: {reason}"))
}

fn add_region_risk(topic: &mut BrokerObject, config: &PubSubConfig) {
    if config.region.is_none() && config.endpoint_url.is_none() {
        topic.add_risk(NO_REGION);
    }
}

struct Provisioner<'a> {
    api: &'a Api<'a>,
    client: &'a Client,
    topic_path: String,
    mode: Provision,
}

/// The subscriptions that a topic had before provisioning created any.
enum Attached {
    /// The paths of the first [`MAX_INSPECTED`].
    Paths(Vec<String>),
    /// The topic is missing, or the account may not read it or list its subscriptions.
    Unknown,
}

impl Attached {
    const fn is_known_to_be_empty(&self) -> bool {
        matches!(self, Self::Paths(paths) if paths.is_empty())
    }
}

/// The result of looking for a topic or a subscription.
enum Lookup<T> {
    Found(T),
    Missing,
    /// The account may not read it.
    Hidden,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    topic: String,
    #[serde(default)]
    enable_message_ordering: bool,
}

impl Provisioner<'_> {
    async fn provision_topic(&self, name: &str) -> Result<BrokerObject, ProvisionError> {
        let mut topic = match self.look_up::<IgnoredAny>(&self.topic_path).await? {
            Lookup::Missing => return self.provision_missing_topic(name).await,
            Lookup::Found(_) => BrokerObject::new("topic", name, ObjectState::Exists),
            Lookup::Hidden => self.describe_hidden("topic", name)?,
        };

        if let Some(denial) = publish_denial(self.api, &self.topic_path).await {
            topic.add_risk(denial);
        }
        Ok(topic)
    }

    async fn provision_missing_topic(&self, name: &str) -> Result<BrokerObject, ProvisionError> {
        let retention = format!("{}s", TOPIC_RETENTION_DAYS * SECONDS_PER_DAY);
        let state = self.create_if_asked(&self.topic_path, &json!({ "messageRetentionDuration": retention })).await?;

        let detail = format!("keeps messages for {TOPIC_RETENTION_DAYS} days");
        Ok(BrokerObject::new("topic", name, state).with_detail(detail))
    }

    /// Provisions the subscriptions that the configuration names. A new one starts with the topic's earlier events only
    /// if the topic had no subscription.
    async fn provision_subscriptions(
        &self,
        names: &[String],
        attached: &Attached,
    ) -> Result<Vec<BrokerObject>, ProvisionError> {
        let mut subscriptions = Vec::new();
        for name in names {
            let mut subscription = self.provision_subscription(name).await?;

            if subscription.state == ObjectState::Created {
                if attached.is_known_to_be_empty() {
                    // A relay may have published since the topic appeared, and those events have reached nobody.
                    self.rewind(name).await?;
                } else {
                    subscription.detail += &format!("; for earlier events, run `{}`", self.seek_command(name));
                }
            }
            subscriptions.push(subscription);
        }
        Ok(subscriptions)
    }

    /// Describes a subscription that the configuration names, and creates it if it is missing and the mode allows that.
    async fn provision_subscription(&self, name: &str) -> Result<BrokerObject, ProvisionError> {
        let path = self.client.subscription_path(name);

        match self.look_up(&path).await? {
            Lookup::Found(existing) => Ok(self.describe(name, &existing)),
            Lookup::Missing => {
                // By default, Pub/Sub deletes a subscription and its messages after 31 days without a consumer.
                let settings =
                    json!({ "topic": self.topic_path, "enableMessageOrdering": true, "expirationPolicy": {} });
                let state = self.create_if_asked(&path, &settings).await?;
                Ok(BrokerObject::new("subscription", name, state).with_detail("message ordering, never expires"))
            }
            Lookup::Hidden => self.describe_hidden("subscription", name),
        }
    }

    /// Describes the attached subscriptions that are not among the `configured` ones, as far as they can be read.
    async fn describe_other_subscriptions(&self, configured: &[String], attached: &Attached) -> Vec<BrokerObject> {
        let Attached::Paths(paths) = attached else { return Vec::new() };

        let mut others = Vec::new();
        for path in paths {
            let is_configured = configured.iter().any(|name| self.client.subscription_path(name) == *path);
            if is_configured {
                continue;
            }

            if let Ok(existing) = self.api.get(path).await {
                // A subscription of another project is shown with its whole path.
                let name = self.client.subscription_name(path).unwrap_or(path);
                others.push(self.describe(name, &existing));
            }
        }
        others
    }

    fn describe(&self, name: &str, existing: &Subscription) -> BrokerObject {
        let mut object = BrokerObject::new("subscription", name, ObjectState::Exists);

        // Compare only the names. The project may be given by its ID in one path and by its number in the other.
        if short_name(&existing.topic) != short_name(&self.topic_path) {
            object.add_risk(format!("its topic is `{}`, so it receives none of these events", existing.topic));
        }
        if !existing.enable_message_ordering {
            object.add_risk(NO_ORDERING);
        }
        object
    }

    /// Describes an object that the account may not read. The role `roles/pubsub.publisher` may read none.
    fn describe_hidden(&self, kind: &'static str, name: &str) -> Result<BrokerObject, ProvisionError> {
        if self.mode == Provision::Create {
            return Err(ProvisionError::new(format!(
                "cannot read {kind} `{name}`: permission denied; provisioning needs the role roles/pubsub.editor"
            )));
        }

        let detail = "inspecting it needs the role roles/pubsub.viewer";
        Ok(BrokerObject::new(kind, name, ObjectState::Unknown).with_detail(detail))
    }

    async fn attached_subscriptions(&self) -> Result<Attached, ProvisionError> {
        #[derive(Deserialize)]
        struct Page {
            #[serde(default)]
            subscriptions: Vec<String>,
        }

        let path = format!("{}/subscriptions?pageSize={MAX_INSPECTED}", self.topic_path);
        Ok(match self.look_up::<Page>(&path).await? {
            Lookup::Found(page) => Attached::Paths(page.subscriptions),
            // A topic that was just created can take a few seconds to appear.
            Lookup::Missing => Attached::Paths(Vec::new()),
            Lookup::Hidden => Attached::Unknown,
        })
    }

    /// Makes a new subscription deliver every message that its topic has kept.
    async fn rewind(&self, name: &str) -> Result<(), ProvisionError> {
        let path = format!("{}:seek", self.client.subscription_path(name));

        match self.api.send::<IgnoredAny>(Method::POST, &path, &json!({ "time": BEGINNING })).await {
            Ok(_) => Ok(()),
            // The emulator cannot seek a subscription that has ordering.
            Err(failure) if failure.status() == Some("UNIMPLEMENTED") => Ok(()),
            Err(failure) => {
                let remedy = self.seek_command(name);
                Err(failed(&format!("subscription `{name}` lacks earlier events until you run `{remedy}`"), failure))
            }
        }
    }

    fn seek_command(&self, name: &str) -> String {
        format!("gcloud pubsub subscriptions seek {} --time={BEGINNING}", self.client.subscription_path(name))
    }

    async fn look_up<T: DeserializeOwned>(&self, path: &str) -> Result<Lookup<T>, ProvisionError> {
        match self.api.get(path).await {
            Ok(found) => Ok(Lookup::Found(found)),
            Err(failure) => match failure.status() {
                Some("NOT_FOUND") => Ok(Lookup::Missing),
                Some("PERMISSION_DENIED") if !failure.denies_every_request() => Ok(Lookup::Hidden),
                _ => Err(failed(&format!("cannot read `{path}`"), failure)),
            },
        }
    }

    /// Creates a missing object if the mode allows it, and returns its state.
    async fn create_if_asked(&self, path: &str, settings: &Value) -> Result<ObjectState, ProvisionError> {
        if self.mode != Provision::Create {
            return Ok(ObjectState::Missing);
        }

        match self.api.send::<IgnoredAny>(Method::PUT, path, settings).await {
            Ok(_) => Ok(ObjectState::Created),
            // Another process has created it since the lookup.
            Err(failure) if failure.status() == Some("ALREADY_EXISTS") => Ok(ObjectState::Created),
            Err(failure) => Err(failed(&format!("cannot create `{path}`"), failure)),
        }
    }
}

/// Returns the last segment of a path, such as `orders` for `projects/shop/topics/orders`.
fn short_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn failed(context: &str, failure: Failure) -> ProvisionError {
    ProvisionError::new(format!("{context}: {}", failure.into_publish_error().report()))
}
