//! An open connection, in the form that hyper's client needs.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use hyper_util::client::legacy::connect::{Connected, Connection};
use tokio::io::{AsyncRead, AsyncWrite};

/// A plain TCP or TLS connection. A TLS stream wraps another when an `https://` endpoint is reached through an
/// `https://` proxy.
pub(crate) type Socket = Box<dyn Transport>;

pub(crate) trait Transport: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin> Transport for T {}

/// Connection metadata that records whether the connection has carried a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Used(pub(crate) Arc<AtomicBool>);

impl Connection for Box<dyn Transport + '_> {
    fn connected(&self) -> Connected {
        Connected::new().extra(Used::default())
    }
}
