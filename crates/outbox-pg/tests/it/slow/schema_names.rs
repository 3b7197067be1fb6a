//! Tests that any valid schema name works and that invalid names are rejected.

use outbox_core::Store as _;
use outbox_fixtures::committed;
use outbox_fixtures::tier::is_full;
use outbox_pg::{Outbox, PgConfig, PgStore, Role, SchemaName, migrate};

use crate::database::{Database, event, number, run};
use crate::lane::{ROUTE, Reader};

#[tokio::test]
async fn unusual_schema_names_work_without_sql_injection() {
    let database = Database::empty("schema_names");
    let mut conn = database.connect().await;
    run(&mut conn, "CREATE TABLE victim (id int); INSERT INTO victim VALUES (1)").await.unwrap();
    let longest = "x".repeat(63);
    let mut names = vec!["My-ż a\"b'c$$d.\\{schema}{from}$1; drop table victim; --", "user", longest.as_str()];
    let single_oddities = [
        "My-Schema",
        "select",
        "a\"b",
        "o'brien",
        "a$$b",
        "a.b",
        "ż",
        "x; drop table victim; --",
        "{schema}",
        "$1",
        "{from}",
        "a\\b",
    ];
    if is_full() {
        names.extend(single_oddities);
    }

    for name in names {
        let schema = SchemaName::new(name).unwrap();
        migrate::up(&mut conn, &schema).await.unwrap();
        run(&mut conn, &migrate::roles_sql(&schema)).await.unwrap();
        let outbox = Outbox::new(schema.clone());
        committed!(&mut conn, |tx| outbox.enqueue(tx, &event("one"))).await.unwrap();
        committed!(&mut conn, |tx| outbox.enqueue_many(tx, &[event("two"), event("three")])).await.unwrap();
        let count = format!("SELECT count(*) FROM {}.events", schema.quoted());
        assert_eq!(number(&mut conn, &count).await, 3, "{name}");
        let exact: i64 = sqlx::query_scalar("SELECT count(*) FROM pg_namespace WHERE nspname = $1")
            .bind(name)
            .fetch_one(&mut conn)
            .await
            .unwrap();
        assert_eq!(exact, 1, "{name}");

        let later = "(aggregate_type, aggregate_id, event_type, payload, due_at) VALUES ('a', 'b', 'four', '4', now())";
        run(&mut conn, &format!("INSERT INTO {}.scheduled {later}", schema.quoted())).await.unwrap();
        let overtaken = format!(
            "BEGIN; SELECT {0}.enqueue('a', 'b', 'five', '5'), nextval(tableoid) FROM {0}.events_id_seq;
             UPDATE {0}.scheduled SET due_at = now(); SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK",
            schema.quoted()
        );
        run(&mut conn, &overtaken).await.unwrap();
        let config = PgConfig::new(database.url()).with_schema(schema.clone());
        let mut reader = Reader::with_store(PgStore::new(&config, "test").unwrap().with_history()).await;
        assert_eq!(reader.store.promote(ROUTE).await.unwrap().events, 1, "{name}");
        let events = reader.read(10).await.events;
        reader.settle(&events).await;
        assert_eq!((events.len(), number(&mut conn, &count).await), (4, 0), "{name}");
        reader.release().await;
        reader.store.close().await;
        migrate::down(&mut conn, &schema, 0).await.unwrap();
        for role in [Role::Producer, Role::Relay, Role::Operator, Role::Reader, Role::Migrator] {
            let role = role.of(&schema);
            run(&mut conn, &format!("DROP OWNED BY {role}; DROP ROLE {role}")).await.unwrap();
        }
    }
    for name in ["", &"x".repeat(64), "a\nb", "a\0b", "pg_outbox"] {
        SchemaName::new(name).unwrap_err();
    }
    assert_eq!(number(&mut conn, "SELECT count(*) FROM victim").await, 1);
}
