//! The roles created by `migrate roles`: each can run its own commands, and other commands name the missing `GRANT`.

use outbox_testkit::services::postgres::require_database;

use crate::cli::binary::{Finished, relay};

/// A role, the commands that it may run, one command that it may not, and the expected parts of that error.
type RoleCase<'a> = (&'a str, &'a [&'a [&'a str]], &'a [&'a str], &'a [&'a str]);

const ID: &str = "00000000-0000-4000-8000-000000000001";

#[test]
fn each_role_runs_its_commands_and_errors_name_the_missing_grant() {
    let db = require_database("cli_roles");
    let directory = tempfile::tempdir().unwrap();
    let run_as = |user: &str, args: &[&str]| -> Finished {
        let url = db.url.replacen("postgres@", &format!("{user}@"), 1);
        let env = [("OUTBOX__DATABASE__URL", url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
        relay(directory.path(), args, &env, "")
    };
    let done = |user: &str, args: &[&str]| {
        let finished = run_as(user, args);
        assert_eq!(finished.code, Some(0), "{user}: {args:?}: {finished:?}");
        finished.stdout
    };
    // The schema starts with an existing non-superuser owner, which must keep its access.
    let login = |role: &str| format!("{role}_of_{}", db.name);
    let owner = login("owner");
    db.psql(&format!("CREATE ROLE {owner} LOGIN")).unwrap();
    // A schema that does not exist has no migrator role yet.
    let refusal = run_as(&owner, &["migrate", "up"]).stderr;
    assert!(refusal.contains("grant CREATE on the database") && !refusal.contains("migrator"), "{refusal}");
    db.psql(&format!("GRANT CREATE ON DATABASE {} TO {owner}", db.name)).unwrap();
    done(&owner, &["migrate", "up"]);
    let roles = done(&owner, &["migrate", "roles"]);
    for _ in 0..2 {
        db.psql(&roles).unwrap();
    }
    let prefixed = done(&owner, &["migrate", "roles", "--prefix", "shop", "--shared"]);
    assert!(prefixed.starts_with("SET outbox.share_roles TO on;") && prefixed.contains(" TO shop_outbox_relay;"));
    assert!(!prefixed.contains(" outbox_relay"), "{prefixed}");
    assert!(done(&owner, &["migrate", "roles", "--change-prefix"]).starts_with("SET outbox.change_prefix TO on;"));
    let others = "SELECT (SELECT count(*) FROM pg_class WHERE relnamespace = n.oid AND relowner <> r.oid),
                         (SELECT count(*) FROM pg_proc WHERE pronamespace = n.oid AND proowner <> r.oid)
                    FROM pg_namespace AS n, pg_roles AS r WHERE nspname = 'outbox' AND rolname = 'outbox_migrator'";
    assert_eq!(db.psql(others).unwrap(), "0|0", "an object that roles.sql does not name");
    done(&owner, &["enqueue", "--aggregate-type", "a", "--aggregate-id", "1", "--event-type", "b", "--payload", "1"]);

    let letter = format!(
        "INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at,
           attempts, reason_kind, reason) VALUES (1, '{ID}', 'a', '1', 'b', '1', now(), 1, 'failed', '')"
    );
    db.psql(&letter).unwrap();
    let enqueue = &["enqueue", "--aggregate-type", "a", "--aggregate-id", "1", "--event-type", "b", "--payload", "1"];
    let discard = &["dead-letters", "discard", "--all", "--reason", "test data"];
    let duties: [RoleCase<'_>; 5] = [
        ("producer", &[enqueue], &["status"], &["_sqlx_migrations", "the reader role"]),
        (
            "relay",
            &[&["check", "--connect"], &["status"], &["retries", "list"], &["blocked", "retry", "--all"]],
            discard,
            &["dead_letters", "the operator role"],
        ),
        (
            "reader",
            &[
                &["status"],
                &["retries", "list"],
                &["blocked", "list"],
                &["dead-letters", "list"],
                &["dead-letters", "show", ID],
            ],
            enqueue,
            &["events", "the producer role"],
        ),
        (
            "operator",
            &[
                &["status"],
                &["retries", "list"],
                &["blocked", "skip", "--all"],
                &["dead-letters", "redrive", "--all"],
                discard,
            ],
            &["migrate", "up", "--no-doorbell"],
            &["events", "as the schema's owner", "the migrator role"],
        ),
        (
            "migrator",
            &[
                &["migrate", "status"],
                &["migrate", "up"],
                &["migrate", "up", "--no-doorbell"],
                &["migrate", "up", "--doorbell"],
            ],
            &[],
            &[],
        ),
    ];
    for (role, duties, refused, expected) in duties {
        let user = login(role);
        db.psql(&format!("CREATE ROLE {user} LOGIN IN ROLE outbox_{role}")).unwrap();
        if role == "migrator" {
            db.psql(&format!("ALTER ROLE {user} SET role = outbox_migrator")).unwrap();
            // Undo one migration so that the role has to apply it again.
            db.psql(
                "ALTER TABLE outbox.relays DROP COLUMN condition, DROP COLUMN renewed_at;
                 DELETE FROM outbox._sqlx_migrations WHERE version = 20261217000003",
            )
            .unwrap();
            assert_eq!(run_as(&user, &["migrate", "status"]).code, Some(1));
            assert!(done(&user, &["migrate", "up"]).contains("1 migration applied"));
        }
        for args in duties {
            done(&user, args);
        }
        if !refused.is_empty() {
            let finished = run_as(&user, refused);
            assert_eq!(finished.code, Some(1), "{user}: {finished:?}");
            assert!(
                expected.iter().all(|part| finished.stderr.contains(part)),
                "{user}: no {expected:?} in {finished:?}"
            );
        }
        db.psql(&format!("DROP ROLE {user}")).unwrap();
    }
    db.psql(&format!("DROP OWNED BY {owner} CASCADE; DROP ROLE {owner}")).unwrap();
}
