//! Setters whose fields other tests fill directly or from configuration.

use std::time::{Duration, UNIX_EPOCH};

use outbox_pg::PgConfig;
use outbox_pg::operator::Selector;
use outbox_testkit::services::postgres::require_database;

#[tokio::test]
async fn dbname_overrides_the_database_of_the_url() {
    let db = require_database("setters");
    let mut conn = PgConfig::new(&db.url).with_dbname("postgres").connect().await.unwrap();
    let name: String = sqlx::query_scalar("SELECT current_database()::text").fetch_one(&mut conn).await.unwrap();
    assert_eq!(name, "postgres");
}

#[test]
fn selector_takes_an_error_and_a_time_range() {
    let later = UNIX_EPOCH + Duration::from_secs(1);
    let selector = Selector::default().with_error("refused").with_since(UNIX_EPOCH).with_before(later);
    assert_eq!(selector.error.as_deref(), Some("refused"));
    assert_eq!((selector.since, selector.before), (Some(UNIX_EPOCH), Some(later)));
}

#[cfg(feature = "wal")]
#[test]
fn mapping_from_setters_equals_the_one_from_its_keys() {
    use outbox_pg::wal::TableMapping;

    let keys = r#"{"name": "t", "time_zone": "CET", "id_scope": "shop", "id_salt": "at", "large_object": true}"#;
    let mapping = TableMapping::new("t").with_time_zone("CET").with_id_scope("shop").with_id_salt("at");
    assert_eq!(mapping.with_large_object(true), serde_json::from_str(keys).unwrap());
}

#[cfg(feature = "wal")]
#[test]
fn capture_takes_the_settings_of_logical_messages() {
    let config = outbox_pg::wal::CaptureConfig::new("app").with_message_prefix("outbox").with_public_messages(true);
    assert_eq!((config.message_prefix.as_deref(), config.public_messages), (Some("outbox"), true));
}
