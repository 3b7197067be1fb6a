//! One connection for a command that needs the database at once.

use std::time::Duration;

use outbox_pg::PgConfig;
use sqlx::PgConnection;

use crate::failure::Failure;
use crate::settings::{Problem, Settings};

/// How long an answer to a question may take; its queries are cheap, so only a lock or a dead server takes longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// Bounds a question to the database in time. The connection must not be used after it was given up.
pub(crate) async fn answer<T>(question: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    answer_within(ANSWER_TIMEOUT, question).await
}

/// As [`answer`], for a question that takes its time.
pub(crate) async fn answer_within<T>(
    limit: Duration,
    question: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let late = |_| Failure::Failed(format!("the database did not answer within {limit:?}"));
    tokio::time::timeout(limit, question).await.map_err(late)?
}

/// Connects to the database of the configuration. No error shows the URL.
pub(crate) async fn connect(settings: &Settings) -> Result<PgConnection, Failure> {
    let missing = || Failure::Config(vec![Problem::new("database.url", "is missing")]);
    connect_to(settings.database.pg.as_ref().ok_or_else(missing)?).await
}

/// Connects to another database or with another login.
pub(crate) async fn connect_to(config: &PgConfig) -> Result<PgConnection, Failure> {
    config.connect().await.map_err(|error| Failure::Failed(format!("the database can't be reached: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_question_without_an_answer_is_given_up() {
        let given_up = answer(std::future::pending::<Result<(), Failure>>()).await;
        assert!(matches!(given_up, Err(Failure::Failed(text)) if text.contains("within 30s")));
    }
}
