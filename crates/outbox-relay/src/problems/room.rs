//! Warns before a destination runs out of room for events.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use outbox_core::Publisher;
use parking_lot::Mutex;

use super::component::Component;
use crate::telemetry::problem::{Code, Problem};

const INTERVAL: Duration = Duration::from_secs(15);

/// A component that has a problem while any publisher reports that its destination is nearly full.
#[derive(Debug)]
pub(crate) struct CapacityWatch {
    /// Weak, because a health handle must not keep a publisher open.
    publishers: Vec<Weak<dyn Publisher>>,
    /// The first shortage that the latest check found.
    shortage: Mutex<Option<String>>,
}

impl CapacityWatch {
    pub(crate) fn new<'a>(publishers: impl IntoIterator<Item = &'a Arc<dyn Publisher>>) -> Arc<Self> {
        Arc::new(Self { publishers: publishers.into_iter().map(Arc::downgrade).collect(), shortage: Mutex::default() })
    }

    /// Asks every publisher once per [`INTERVAL`], and logs when a shortage begins.
    pub(crate) async fn watch(self: Arc<Self>) -> Infallible {
        loop {
            tokio::time::sleep(INTERVAL).await;

            let publishers: Vec<_> = self.publishers.iter().filter_map(Weak::upgrade).collect();
            let answers = join_all(publishers.iter().map(|publisher| publisher.shortage())).await;
            let found = answers.into_iter().flatten().next();

            let mut shortage = self.shortage.lock();
            if shortage.is_none()
                && let Some(cause) = &found
            {
                tracing::warn!(cause, "a destination is nearly full");
            }
            *shortage = found;
        }
    }
}

impl Component for CapacityWatch {
    fn problems(&self) -> Vec<Problem> {
        let shortage = self.shortage.lock();
        shortage.iter().map(|cause| Problem::new(Code::NearlyFull, cause)).collect()
    }
}
