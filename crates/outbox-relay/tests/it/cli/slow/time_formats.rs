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
