//! Runs a relay's routes and background jobs as tasks. If any of them fails, all are stopped.

use std::collections::HashMap;

use tokio::task::{Id, JoinSet};
use tokio_util::sync::CancellationToken;

use super::task::RunError;

const LOG_TARGET: &str = "outbox_relay::engine::relay";

/// The tasks of one relay. Dropping it aborts them.
#[derive(Debug, Default)]
pub(super) struct Supervisor {
    jobs: JoinSet<()>,
    routes: JoinSet<Result<(), RunError>>,
    /// The name of each task, for the error if it panics or is cancelled.
    names: HashMap<Id, String>,
}

impl Supervisor {
    pub(super) fn spawn_route(
        &mut self,
        name: String,
        route: impl Future<Output = Result<(), RunError>> + Send + 'static,
    ) {
        let task = self.routes.spawn(route);
        self.names.insert(task.id(), name);
    }

    pub(super) fn spawn_job(&mut self, name: &str, job: impl Future<Output = ()> + Send + 'static) {
        let task = self.jobs.spawn(job);
        self.names.insert(task.id(), name.to_owned());
    }

    /// Waits until all tasks have ended, and returns the first failure. The tasks must end when `stop` is cancelled.
    pub(super) async fn wait_for_all(&mut self, stop: &CancellationToken) -> Result<(), RunError> {
        let mut result = Ok(());

        while let Some(outcome) = self.next_outcome().await {
            if let Err(error) = outcome {
                tracing::error!(target: LOG_TARGET, error = %error, "a core task failed; shutting down");
                if result.is_ok() {
                    result = Err(error);
                }
                stop.cancel();
            }
        }

        // The jobs only serve the routes, which have all ended.
        stop.cancel();
        while self.jobs.join_next().await.is_some() {}
        result
    }

    /// Waits for a route or a job to end, and returns its outcome. Returns `None` once no route is left.
    async fn next_outcome(&mut self) -> Option<Result<(), RunError>> {
        let joined = tokio::select! {
            route = self.routes.join_next() => route?,
            // A job has no error of its own.
            Some(job) = self.jobs.join_next() => job.map(Ok),
        };

        match joined {
            Ok(outcome) => Some(outcome),
            Err(error) => {
                let name = self.names.get(&error.id()).cloned().unwrap_or_default();
                Some(Err(RunError::new(name, "it", error)))
            }
        }
    }
}
