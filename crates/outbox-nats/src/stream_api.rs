//! Sends JetStream's API requests about streams, and explains their failures to the operator.

use outbox_core::ProvisionError;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::config::NatsConfig;
use crate::connection::{Reply, Session};
use crate::lenient;
use crate::probe::STREAM_LIST;
use crate::request::request;
use crate::response::NO_RESPONDERS;
use crate::stream_info::{Refusal, StreamConfig, StreamInfo, StreamList};
use crate::stream_spec::NewStream;

/// The JetStream error code for a missing stream.
const STREAM_NOT_FOUND: u64 = 10059;

/// Looks up, creates and updates streams on one session.
pub(crate) struct StreamApi<'a> {
    pub(crate) session: &'a Session,
    pub(crate) config: &'a NatsConfig,
}

impl StreamApi<'_> {
    /// Looks up the stream `name`, and returns `None` if it does not exist.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<StreamInfo>, ProvisionError> {
        let response: StreamInfo = self.call(&format!("$JS.API.STREAM.INFO.{name}"), &json!({})).await?;
        match &response.error {
            None => Ok(Some(response)),
            Some(refusal) if refusal.err_code == Some(STREAM_NOT_FOUND) => Ok(None),
            Some(refusal) => Err(ProvisionError::new(refusal.explain(&format!("look up stream `{name}`")))),
        }
    }

    /// Lists the streams that store at least one of the subjects that `filter` matches.
    pub(crate) async fn list_overlapping(&self, filter: &str) -> Result<Vec<StreamInfo>, ProvisionError> {
        let response: StreamList = self.call(STREAM_LIST, &json!({ "subject": filter })).await?;
        match &response.error {
            None => Ok(response.streams),
            Some(refusal) => Err(ProvisionError::new(refusal.explain("list streams"))),
        }
    }

    pub(crate) async fn create(&self, settings: &NewStream) -> Result<Creation, ProvisionError> {
        let api = format!("$JS.API.STREAM.CREATE.{}", settings.name);
        let response: StreamInfo = self.call(&api, &json!(settings)).await?;
        Ok(match response.error {
            None => Creation::Created(Box::new(response)),
            Some(refusal) => Creation::Refused(refusal),
        })
    }

    /// Raises the size limit of the stream that has these settings, and returns the updated stream.
    pub(crate) async fn grow(&self, settings: &StreamConfig, max_bytes: usize) -> Result<StreamInfo, ProvisionError> {
        let name = settings.name();
        let api = format!("$JS.API.STREAM.UPDATE.{name}");
        let response: StreamInfo = self.call(&api, &settings.update_request_with_max_bytes(max_bytes)).await?;
        match &response.error {
            None => Ok(response),
            Some(refusal) => Err(ProvisionError::new(refusal.explain(&format!("raise max_bytes of stream `{name}`")))),
        }
    }

    /// Sends a request to the API. The response may still hold a refusal.
    ///
    /// Server versions differ in the fields that they send, so a field that is missing or unexpected gets its default.
    async fn call<T: DeserializeOwned + Default>(&self, api: &str, body: &Value) -> Result<T, ProvisionError> {
        let deadline = Instant::now() + self.config.connect_timeout;
        let outcome = request(self.session, api, body.to_string().into(), deadline).await?;
        let Some(reply) = outcome else {
            return Err(ProvisionError::new(self.no_response(api)));
        };

        let problem = match reply {
            Reply::Raw { status: Some(NO_RESPONDERS), .. } => {
                "JetStream is not enabled for this account; start nats-server with `-js`".to_owned()
            }
            Reply::Raw { payload, .. } => match lenient::parse(&payload) {
                Some(response) => return Ok(response),
                None => format!("the response to `{api}` is invalid"),
            },
            Reply::PublishDenied(_) => format!("the user needs permission to publish on `{api}`"),
            Reply::RepliesDenied(_) => {
                format!("the user needs permission to subscribe to `{}.>`", self.config.inbox_prefix)
            }
            // Only events get these replies.
            Reply::Ack(_) | Reply::Batch(_) | Reply::LeaderChanged => self.no_response(api),
        };
        Err(ProvisionError::new(problem))
    }

    fn no_response(&self, api: &str) -> String {
        let timeout = self.config.connect_timeout;
        format!("no response to `{api}` within connect_timeout ({timeout:?}); JetStream may have no leader")
    }
}

/// The server's response to [`StreamApi::create`].
pub(crate) enum Creation {
    Created(Box<StreamInfo>),
    Refused(Refusal),
}
