//! A thread for the proxies and mocks, which stand for another machine. On the runtime of an embedded relay, they would
//! wait behind its tasks, while a baseline on the main thread would not delay them.

use std::io;
use std::sync::LazyLock;

use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

static RUNTIME: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).thread_name("remote").enable_all().build());

/// Runs a server on that thread, until the result is dropped.
pub(crate) fn spawn<F>(listener: TcpListener, serve: impl FnOnce(TcpListener) -> F) -> io::Result<JoinSet<()>>
where
    F: Future<Output = ()> + Send + 'static,
{
    let listener = listener.into_std()?;
    let _context = RUNTIME.as_ref().map_err(io::Error::other)?.enter();

    let mut server = JoinSet::new();
    server.spawn(serve(TcpListener::from_std(listener)?));
    Ok(server)
}
