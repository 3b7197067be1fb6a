//! Calls Pub/Sub's REST API within one project, without retries.

use std::time::Duration;

use outbox_core::{ConfigError, ErrorKind, PublishError};
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{Method, StatusCode};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::config::PubSubConfig;
use crate::credentials::Authentication;
use crate::encode::Message;
use crate::error::Failure;

/// The longest response that is read. The 1,000 message IDs of the largest batch need about 25 kB.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// A pool of HTTP/1.1 connections, and the credentials for them.
pub(crate) struct Client {
    http: reqwest::Client,
    endpoint: String,
    project: String,
    authentication: Authentication,
    request_timeout: Duration,
}

impl Client {
    /// Creates a client from a validated configuration. The only I/O is reading CA certificates.
    pub(crate) fn new(config: &PubSubConfig, authentication: Authentication) -> Result<Self, ConfigError> {
        let files = outbox_tls::Files { ca: config.ca_file.clone(), identity: None };
        let tls = files.load_optional().map_err(|error| ConfigError::new("ca_file", error.to_string()))?;

        // A request that times out closes its own connection, whereas HTTP/2 would keep a dead one for all requests.
        let http = reqwest::Client::builder()
            .http1_only()
            .tls_backend_preconfigured(tls)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .retry(reqwest::retry::never())
            .connect_timeout(config.connect_timeout)
            .timeout(config.request_timeout)
            .pool_max_idle_per_host(config.max_in_flight)
            .build()
            .map_err(|error| ConfigError::new("endpoint_url", format!("cannot create the HTTP client: {error}")))?;

        Ok(Self {
            http,
            endpoint: config.endpoint(),
            project: config.project.clone(),
            authentication,
            request_timeout: config.request_timeout,
        })
    }

    /// The full name of one of the project's topics.
    pub(crate) fn topic_path(&self, name: &str) -> String {
        format!("projects/{}/topics/{name}", self.project)
    }

    /// The full name of one of the project's subscriptions.
    pub(crate) fn subscription_path(&self, name: &str) -> String {
        format!("projects/{}/subscriptions/{name}", self.project)
    }

    /// Reverses [`Self::subscription_path`]. Returns `None` for a subscription of another project.
    pub(crate) fn subscription_name<'p>(&self, path: &'p str) -> Option<&'p str> {
        path.strip_prefix(&format!("projects/{}/subscriptions/", self.project))
    }

    /// Waits up to half of `request_timeout` for credentials, and returns a handle for requests that use them.
    pub(crate) async fn authenticate(&self) -> Result<Api<'_>, PublishError> {
        let limit = self.request_timeout / 2;
        let Ok(headers) = timeout(limit, self.authentication.headers()).await else {
            // Google's library has no timeout, and would wait for this one token request forever.
            self.authentication.forget();

            let detail = format!(
                "no token for the Google credentials within {limit:?}; outside Google Cloud, set \
                 GOOGLE_APPLICATION_CREDENTIALS"
            );
            return Err(PublishError::new(ErrorKind::Unavailable, detail));
        };

        Ok(Api { client: self, headers: headers? })
    }
}

/// Sends authenticated requests, each within `request_timeout`.
pub(crate) struct Api<'a> {
    client: &'a Client,
    headers: HeaderMap,
}

impl Api<'_> {
    /// Publishes messages that have the same ordering key. Succeeds only if Pub/Sub returns an ID for each.
    pub(crate) async fn publish(&self, topic: &str, messages: &[Message]) -> Result<(), Failure> {
        #[derive(Serialize)]
        struct Request<'a> {
            messages: &'a [Message],
        }

        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Response {
            message_ids: Vec<IgnoredAny>,
        }

        let path = format!("{}:publish", self.client.topic_path(topic));
        let response: Response = self.send(Method::POST, &path, &Request { messages }).await?;

        if response.message_ids.len() == messages.len() { Ok(()) } else { Err(unexpected_response()) }
    }

    /// Reads the resource at `path`.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.execute(self.request(Method::GET, path)).await
    }

    /// Sends `body` to the resource or method at `path`.
    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &(impl Serialize + Sync),
    ) -> Result<T, Failure> {
        let json = serde_json::to_vec(body).map_err(|error| {
            Failure::NotSent(PublishError::new(ErrorKind::Failed, "cannot encode the request").with_source(error))
        })?;

        self.execute(self.request(method, path).header(CONTENT_TYPE, "application/json").body(json)).await
    }

    fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let url = format!("{}/v1/{path}", self.client.endpoint);
        self.client.http.request(method, url).headers(self.headers.clone())
    }

    async fn execute<T: DeserializeOwned>(&self, request: reqwest::RequestBuilder) -> Result<T, Failure> {
        let response = request.send().await.map_err(Failure::of_transport)?;
        let code = response.status();
        let body = read_body(response).await?;

        if code == StatusCode::UNAUTHORIZED {
            // The key may have been replaced, and its cached token would stay in use for up to an hour.
            self.client.authentication.forget();
        } else if code == StatusCode::FORBIDDEN {
            // So may the account or its quota project. But the token is valid, and other topics may accept it.
            self.client.authentication.renew(self.client.request_timeout);
        }
        if !code.is_success() {
            return Err(Failure::of_response(code, &body));
        }

        serde_json::from_slice(&body).map_err(|_| unexpected_response())
    }
}

async fn read_body(mut response: reqwest::Response) -> Result<Vec<u8>, Failure> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(Failure::of_transport)? {
        if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
            return Err(unexpected_response());
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body)
}

fn unexpected_response() -> Failure {
    Failure::NoResponse(PublishError::new(ErrorKind::Unconfirmed, "the endpoint's response is not one of Pub/Sub"))
}
