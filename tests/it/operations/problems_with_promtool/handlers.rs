//! A Rust handler and an HTTP handler, which fail whenever an in-memory broker does.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use outbox_consumer::{Context, HandlerResult};
use outbox_core::{Envelope, ErrorKind, NewEvent, Payload, PublishError, Publisher as _};
use outbox_fixtures::subscription::Subscription;
use outbox_testkit::memory::MemoryPublisher;
use outbox_testkit::proxy::FaultProxy;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use crate::fixtures::database::authority;
use crate::fixtures::deadline::pass;
use crate::fixtures::relay::RelayConfig;

#[derive(serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "placed")]
pub(super) struct Placed {
    #[event(aggregate_id)]
    order: i64,
}

async fn forward(broker: &MemoryPublisher) -> Result<(), PublishError> {
    let event =
        Envelope::new(1, uuid::Uuid::now_v7().into(), NewEvent::new("order", "1", "placed", Payload::raw_json("{}")));
    broker.publish(&[event]).await.into_outcomes(1).remove(0).map(drop)
}

pub(super) async fn handle(_: Placed, cx: &mut Context<Arc<MemoryPublisher>>) -> HandlerResult {
    Ok(forward(&cx.state()).await?)
}

async fn respond(State(broker): State<Arc<MemoryPublisher>>, _body: Bytes) -> StatusCode {
    let outcome = forward(&broker).await.map_err(|error| error.kind());
    match outcome {
        Ok(()) => StatusCode::NO_CONTENT,
        Err(ErrorKind::Rejected) => StatusCode::UNPROCESSABLE_ENTITY,
        Err(ErrorKind::Unavailable) => {
            // Most scrapes then fall between a successful probe and the next refusal.
            pass(Duration::from_secs(3)).await;
            StatusCode::SERVICE_UNAVAILABLE
        }
        Err(_) => StatusCode::NOT_FOUND,
    }
}

/// The servers around the binary's consumer `orders`: two NATS streams and an HTTP handler.
pub(super) struct HttpConsumer {
    /// The way to the second stream.
    pub(super) proxy: FaultProxy,
    _handler: AbortOnDropHandle<()>,
}

impl HttpConsumer {
    /// Also returns `config` with the consumer added.
    pub(super) async fn start(config: RelayConfig, broker: Arc<MemoryPublisher>) -> (Self, RelayConfig) {
        let first = Subscription::provision("nats").await;
        let mut second = Subscription::provision("nats").await;
        let proxy = FaultProxy::start(authority(&second.url)).await.unwrap();
        second.url = proxy.url_for(&second.url);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = config
            .with("consumer.0.name", "orders")
            .with("consumer.0.source.0.url", &first.urls()[1])
            .with("consumer.0.source.1.url", &second.urls()[1])
            .with("consumer.0.route.0.name", "orders")
            .with("consumer.0.route.0.webhook.url", &format!("http://{}/events", listener.local_addr().unwrap()))
            .with("consumer.0.route.0.webhook.signing", "none");
        let router: Router = Router::new().route("/events", post(respond)).with_state(broker);
        let handler = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        (Self { proxy, _handler: AbortOnDropHandle::new(handler) }, config)
    }
}
