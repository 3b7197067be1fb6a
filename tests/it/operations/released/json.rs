//! Decides whether a program that reads a release's JSON can read the current version's.

use serde_json::Value;

/// Fields with text for people, or with a time or a row's position in their value. Only their type must stay.
const UNSTABLE: [&str; 8] = ["summary", "cause", "remedy", "text", "detail", "since", "at", "filter"];

/// Lists that may gain entries, in any order.
const GROWING: [&str; 5] = ["config", "findings", "problems", "applied", "differences"];

/// Describes the first part of `old` that `new` lacks. Both are values of the field `key`.
pub(super) fn difference(key: &str, old: &Value, new: &Value) -> Option<String> {
    let is_unstable = UNSTABLE.contains(&key) || key.ends_with("_at") || key.ends_with("_seconds");
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => old.iter().find_map(|(key, old)| match new.get(key) {
            Some(new) => difference(key, old, new).map(|difference| format!("{key}: {difference}")),
            None => Some(format!("{key} is missing")),
        }),
        (Value::Array(old), Value::Array(new)) if GROWING.contains(&key) => {
            let is_missing = |old: &&Value| new.iter().all(|new| difference(key, old, new).is_some());
            old.iter().find(is_missing).map(|old| format!("{old} is missing"))
        }
        (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
            old.iter().zip(new).find_map(|(old, new)| difference(key, old, new))
        }
        (Value::String(old), Value::String(new)) if key == "sql" => {
            let mut statements = old.lines().filter(|line| !line.starts_with("--"));
            statements.find(|line| !new.contains(*line)).map(|line| format!("`{line}` is missing"))
        }
        (Value::String(_), Value::String(_)) | (Value::Number(_), Value::Number(_)) if is_unstable => None,
        _ => (old != new).then(|| format!("{old} became {new}")),
    }
}

#[test]
fn additions_and_unstable_values_are_the_only_allowed_changes() {
    for (old, new, is_allowed) in [
        (r#"{"a": 1, "due_at": "x"}"#, r#"{"a": 1, "due_at": "y", "b": 2}"#, true),
        (r#"{"problems": [1]}"#, r#"{"problems": [2, 1]}"#, true),
        (r#"{"problems": [1]}"#, r#"{"problems": [2]}"#, false),
        (r#"{"items": [1]}"#, r#"{"items": [1, 2]}"#, false),
        (r#"{"items": [{"a": 1}]}"#, r#"{"items": [{"a": 2}]}"#, false),
        (r#"{"due_at": "x"}"#, r#"{"due_at": 1}"#, false),
        (r#"{"sql": "a\nb"}"#, r#"{"sql": "a"}"#, false),
        (r#"{"a": null}"#, "{}", false),
    ] {
        let [old, new] = [old, new].map(|text| serde_json::from_str::<Value>(text).unwrap());
        assert_eq!(difference("", &old, &new).is_none(), is_allowed, "{old} and {new}");
    }
}
