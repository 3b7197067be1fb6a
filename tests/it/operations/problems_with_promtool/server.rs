//! A relay or a standalone console, in this process or in its own.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::Request;
use outbox_relay::http::{AdminRouter, User};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tower_service::Service as _;

use crate::fixtures::relay::Relay;

pub(super) enum Server {
    Embedded { router: Router, stop: CancellationToken, task: AbortOnDropHandle<()> },
    Process(Box<Relay>),
}

impl Server {
    /// `task` must end once `stop` is cancelled.
    pub(super) fn embedded(router: AdminRouter, stop: CancellationToken, task: impl Future + Send + 'static) -> Self {
        let task = AbortOnDropHandle::new(tokio::spawn(async { drop(task.await) }));
        Self::Embedded { router: router.build(), stop, task }
    }

    /// Returns whether the request succeeded, and the response's body.
    pub(super) async fn get(&self, path: &str) -> (bool, String) {
        match self {
            Self::Embedded { router, .. } => {
                let request = Request::get(path).header("host", "localhost").extension(User::reader("test"));
                let response = router.clone().call(request.body(Body::empty()).unwrap()).await.unwrap();
                let is_success = response.status().is_success();
                (
                    is_success,
                    String::from_utf8(to_bytes(response.into_body(), usize::MAX).await.unwrap().into()).unwrap(),
                )
            }
            Self::Process(relay) => {
                let (head, body) = relay.http_get(path, "").await;
                (head.starts_with("HTTP/1.1 200 "), body)
            }
        }
    }

    pub(super) async fn stop(self) {
        match self {
            Self::Embedded { stop, task, .. } => {
                stop.cancel();
                task.await.unwrap();
            }
            Self::Process(relay) => assert_eq!(relay.stop().await, Some(0)),
        }
    }
}
