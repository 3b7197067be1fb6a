//! Warns of a destination that accepts events, but is about to run out of room or can lose them.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use outbox_core::{Concern, Publisher};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::component::Component;
use crate::RouteConfig;
use crate::telemetry::problem::{Code, Problem};

const INTERVAL: Duration = Duration::from_secs(15);
/// Settings rarely change, and a broker may log each lookup that it refuses. The first inspections are closer together,
/// because a broker may not be ready when the relay starts.
const MAX_INSPECTION_INTERVAL: Duration = Duration::from_secs(300);
/// The most unsafe settings that the problem names.
const MAX_RISKS: usize = 3;

/// A component that has a problem while any publisher reports that its destination is nearly full or unsafe.
#[derive(Debug)]
pub(crate) struct DestinationWatch {
    /// Weak, because a health handle must not keep a publisher open.
    publishers: Vec<Weak<dyn Publisher>>,
    /// The publishers of the routes that warn of unsafe settings.
    inspected: Vec<Weak<dyn Publisher>>,
    /// The first shortage that the latest check found.
    shortage: Mutex<Option<String>>,
    /// The first unsafe settings that the latest inspection found.
    risks: Mutex<Option<String>>,
}

impl DestinationWatch {
    pub(crate) fn new<'a>(routes: impl IntoIterator<Item = (&'a RouteConfig, &'a Arc<dyn Publisher>)>) -> Arc<Self> {
        let mut publishers = Vec::new();
        let mut inspected = Vec::new();
        for (config, publisher) in routes {
            publishers.push(Arc::downgrade(publisher));
            inspected.extend(config.warn_if_unsafe.then(|| Arc::downgrade(publisher)));
        }

        Arc::new(Self { publishers, inspected, shortage: Mutex::default(), risks: Mutex::default() })
    }

    /// Asks every publisher periodically, and logs when a problem begins.
    pub(crate) async fn watch(self: Arc<Self>) -> Infallible {
        let mut next_inspection = Instant::now();
        let mut inspection_interval = INTERVAL;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let publishers: Vec<_> = self.publishers.iter().filter_map(Weak::upgrade).collect();

            let answers = join_all(publishers.iter().map(|publisher| publisher.warnings(Concern::Space))).await;
            record(&self.shortage, answers.into_iter().flatten().next(), "a destination is nearly full");

            if Instant::now() >= next_inspection {
                let inspected: Vec<_> = self.inspected.iter().filter_map(Weak::upgrade).collect();
                let answers = join_all(inspected.iter().map(|publisher| publisher.warnings(Concern::Settings))).await;
                let risks: Vec<_> = answers.into_iter().flatten().take(MAX_RISKS).collect();
                let found = if risks.is_empty() { None } else { Some(risks.join("; ")) };
                record(&self.risks, found, "a destination can lose or reorder events");

                next_inspection = Instant::now() + inspection_interval;
                inspection_interval = MAX_INSPECTION_INTERVAL.min(2 * inspection_interval);
            }
        }
    }
}

impl Component for DestinationWatch {
    fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        problems.extend(self.risks.lock().iter().map(|cause| Problem::new(Code::UnsafeDestination, cause)));
        problems.extend(self.shortage.lock().iter().map(|cause| Problem::new(Code::NearlyFull, cause)));
        problems
    }
}

/// Stores the cause of a problem, and logs `message` if the problem is new.
fn record(current: &Mutex<Option<String>>, found: Option<String>, message: &str) {
    let mut current = current.lock();
    if current.is_none()
        && let Some(cause) = &found
    {
        tracing::warn!(cause, "{message}");
    }
    *current = found;
}

#[cfg(test)]
mod tests {
    use outbox_core::{Envelope, PublishReport, Receipt};

    use super::*;

    #[derive(Debug)]
    struct MemoryStream;

    #[async_trait::async_trait]
    impl Publisher for MemoryStream {
        async fn publish(&self, events: &[Envelope]) -> PublishReport {
            events.iter().map(|_| Ok(Receipt::confirmed())).collect()
        }

        async fn warnings(&self, concern: Concern) -> Vec<String> {
            if concern == Concern::Settings { vec!["it has memory storage".to_owned()] } else { Vec::new() }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unsafe_destination_is_a_problem_unless_its_route_accepts_that() {
        let publisher: Arc<dyn Publisher> = Arc::new(MemoryStream);
        for (config, problems) in [(RouteConfig::new("a"), 1), (RouteConfig::new("a").with_warn_if_unsafe(false), 0)] {
            let watch = DestinationWatch::new([(&config, &publisher)]);
            tokio::time::timeout(2 * INTERVAL, Arc::clone(&watch).watch()).await.unwrap_err();
            assert_eq!(watch.problems().len(), problems);
        }
    }
}
