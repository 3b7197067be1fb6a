//! Runs each submission of a form once.
//!
//! A browser sends a form again after a double click, or a reload between two batches. Applying it again would replay events twice, or
//! report that nothing has changed. The repetition therefore gets the result of the first request.

use std::collections::VecDeque;

use axum::http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::layout::Reply;
use crate::http::api::ApiError;

/// The number of results that are kept. A change has one for each of its batches.
const MAX_KEPT: usize = 1_000;

const ABORTED: &str = "the change was aborted; check the audit log before repeating it";

/// The latest submissions to this process, oldest first.
#[derive(Debug, Default)]
pub(super) struct Submissions(Mutex<VecDeque<Submission>>);

#[derive(Debug)]
struct Submission {
    key: String,
    /// `None` while it runs.
    reply: watch::Receiver<Option<Reply>>,
}

impl Submissions {
    /// Returns the reply to the submission with this key. Runs `apply` unless an earlier one runs or has succeeded.
    ///
    /// `apply` continues if this future is dropped, because a browser abandons its first request when it repeats it.
    pub(super) async fn run_once(&self, key: String, apply: impl Future<Output = Reply> + Send + 'static) -> Reply {
        let mut receiver = self.find_or_start(key, apply);

        let reply = receiver.wait_for(Option::is_some).await.ok().and_then(|reply| (*reply).clone());
        reply.unwrap_or_else(|| Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, ABORTED).into()))
    }

    fn find_or_start(
        &self,
        key: String,
        apply: impl Future<Output = Reply> + Send + 'static,
    ) -> watch::Receiver<Option<Reply>> {
        let mut submissions = self.0.lock();
        submissions.retain(|submission| !matches!(*submission.reply.borrow(), Some(Err(_))));
        if let Some(earlier) = submissions.iter().find(|submission| submission.key == key) {
            return earlier.reply.clone();
        }

        let (sender, reply) = watch::channel(None);
        tokio::spawn(async move {
            let result = apply.await;
            sender.send_replace(Some(result));
        });

        if submissions.len() == MAX_KEPT {
            submissions.pop_front();
        }
        submissions.push_back(Submission { key, reply: reply.clone() });
        reply
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use maud::Html;

    use super::super::layout::Page;
    use super::*;

    fn page() -> Page {
        Page::new("Test", Html::default())
    }

    #[tokio::test]
    async fn repetition_gets_the_result_of_an_abandoned_request() {
        let submissions = Submissions::default();

        let abandoned = submissions.run_once("a".to_owned(), async { Ok(page()) }).now_or_never();
        assert!(abandoned.is_none());

        assert!(submissions.run_once("a".to_owned(), async { Err(page()) }).await.is_ok());
        assert!(submissions.run_once("b".to_owned(), async { Err(page()) }).await.is_err());
    }

    #[tokio::test]
    async fn failed_submission_can_be_repeated() {
        let submissions = Submissions::default();

        assert!(submissions.run_once("a".to_owned(), async { Err(page()) }).await.is_err());
        assert!(submissions.run_once("a".to_owned(), async { Ok(page()) }).await.is_ok());
    }
}
