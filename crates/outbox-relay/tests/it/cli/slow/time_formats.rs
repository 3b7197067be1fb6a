//! Time and duration formats in commands and the API.

use crate::cli::api_client::Client;
use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::Running;

#[test]
fn dates_postgresql_timestamps_and_compound_durations_are_accepted() {
    let db = migrated("cli_times");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}"), ("TZ", "Asia/Tokyo")];
    let run = |args: &[&str]| {
        let done = relay(directory.path(), args, &env, "");
        assert_eq!(done.code, Some(0), "{done:?}");
        done
    };
    let event = ["enqueue", "--aggregate-type", "a", "--aggregate-id", "1", "--event-type", "b", "--payload", "{}"];
    run(&[&event[..], &["--in", "1h30m"]].concat());
    run(&[&event[..], &["--at", "2126-12-01"]].concat());
    let delay =
        db.psql("SELECT round(extract(epoch FROM due_at - created_at) / 60) FROM outbox.scheduled WHERE id = 1");
    assert_eq!(delay.unwrap(), "90");
    assert_eq!(db.psql("SELECT id FROM outbox.scheduled WHERE due_at = '2126-12-01 00:00:00+00'").unwrap(), "2");

    db.psql("UPDATE outbox.scheduled SET created_at = timestamptz '2020-12-01 00:00:00+00' + (id - 2) * interval '1s'")
        .unwrap();
    let running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let api = Client::new(&address, "Host: localhost\r\n");
    for midnight in ["2020-12-01", "2020-12-01 00:00:00+00", "2020-12-01 01:00+01"] {
        let listed =
            run(&["scheduled", "list", "--since", midnight, "--created-before", "1h30m", "--output", "json"]).json();
        let items = listed["items"].as_array().unwrap();
        assert!(items.len() == 1 && items[0]["id"] == 2, "{midnight}: {listed}");
        let since = midnight.replace('+', "%2B").replace(' ', "%20");
        assert_eq!(api.get(&format!("/scheduled?since={since}&created_before=1h30m")), listed);
    }
}

#[test]
fn extreme_creation_times_lose_no_event() {
    let db = migrated("cli_extreme_times");
    // Only a table that has lost its constraint can hold an infinite time.
    db.psql(
        "ALTER TABLE outbox.events DROP CONSTRAINT events_created_at;
         INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, created_at)
         SELECT 'a', at, 'b', '1', at::timestamptz
         FROM unnest(ARRAY['294276-12-31 23:59:59.999999Z', '10000-01-01Z', '0002-02-28Z BC', '4714-11-24Z BC',
                           'infinity', '-infinity']) AS at",
    )
    .unwrap();

    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let done = relay(directory.path(), &["run", "--until-idle"], &env, "");

    for time in [
        "+294276-12-31T23:59:59.999999Z",
        "+10000-01-01T00:00:00.000000Z",
        "-0001-02-28T00:00:00.000000Z",
        "-4713-11-24T00:00:00.000000Z",
    ] {
        assert!(done.stdout.contains(&format!(r#""created_at":"{time}""#)), "{time}: {done:?}");
    }
    assert!(done.stderr.contains("created_at is not a finite time"), "{done:?}");
    let kept =
        db.psql("SELECT count(*) FROM outbox.events JOIN outbox.retries USING (id) WHERE NOT isfinite(created_at)");
    assert_eq!(kept.unwrap(), "2");
}
