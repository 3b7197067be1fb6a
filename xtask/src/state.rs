//! The state file, which records the servers that `cargo xtask services up` left running.

use std::fs;
use std::path::PathBuf;

use outbox_services::install;
use outbox_services::process::{Detached, Identity};
use serde_json::{Map, Value, json};

use crate::{Outcome, error_text};

/// A detached server.
pub(crate) struct Entry {
    /// The server process, followed by its supporting processes.
    pub(crate) processes: Vec<Identity>,
    pub(crate) dir: PathBuf,
    pub(crate) url: String,
    pub(crate) management_url: Option<String>,
    /// The major version, which is recorded only for PostgreSQL.
    pub(crate) major: Option<u32>,
}

impl From<Detached> for Entry {
    fn from(Detached { process, dir, url }: Detached) -> Self {
        Self { processes: vec![process], dir, url, management_url: None, major: None }
    }
}

impl Entry {
    fn from_json(value: &Value) -> Self {
        let number = |value: &Value| u32::try_from(value.as_u64()?).ok();
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let identity =
            |value: &Value| Some(Identity { pid: number(&value["pid"])?, started: text(&value["started"])? });
        Self {
            processes: value["processes"].as_array().into_iter().flatten().filter_map(identity).collect(),
            dir: PathBuf::from(text(&value["dir"]).unwrap_or_default()),
            url: text(&value["url"]).unwrap_or_default(),
            management_url: text(&value["management_url"]),
            major: number(&value["major"]),
        }
    }

    fn to_json(&self) -> Value {
        let processes: Vec<Value> =
            self.processes.iter().map(|process| json!({ "pid": process.pid, "started": process.started })).collect();
        let mut value = json!({ "processes": processes, "dir": self.dir, "url": self.url });
        if let Some(url) = &self.management_url {
            value["management_url"] = json!(url);
        }
        if let Some(major) = self.major {
            value["major"] = json!(major);
        }
        value
    }
}

/// The entries of the state file by service key. Every change is written to the file immediately.
pub(crate) struct State {
    entries: Map<String, Value>,
}

impl State {
    /// Reads the state file. A missing file has no entries.
    pub(crate) fn read() -> Outcome<Self> {
        let path = path();
        let entries = match fs::read_to_string(&path) {
            Ok(text) => serde_json::from_str(&text)
                .map_err(|error| format!("{} is corrupt (remove it): {error}", path.display()))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Map::new(),
            Err(error) => return Err(format!("can't read {}: {error}", path.display())),
        };
        Ok(Self { entries })
    }

    pub(crate) fn get(&self, key: &str) -> Option<Entry> {
        self.entries.get(key).map(Entry::from_json)
    }

    /// Returns the entry only if its server process is still running.
    pub(crate) fn running(&self, key: &str) -> Option<Entry> {
        self.get(key).filter(|entry| entry.processes.first().is_some_and(Identity::is_alive))
    }

    pub(crate) fn insert(&mut self, key: &str, entry: &Entry) -> Outcome {
        self.entries.insert(key.to_owned(), entry.to_json());
        self.write()
    }

    pub(crate) fn remove(&mut self, key: &str) -> Outcome {
        self.entries.remove(key);
        self.write()
    }

    fn write(&self) -> Outcome {
        let path = path();
        install::make_base_dir().map_err(error_text)?;
        let text = format!("{:#}\n", Value::Object(self.entries.clone()));
        fs::write(&path, text).map_err(|error| format!("can't write {}: {error}", path.display()))
    }
}

fn path() -> PathBuf {
    install::base_dir().join("state.json")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Entry;

    #[test]
    fn saved_server_entry_round_trips_through_json_with_and_without_optional_fields() {
        let processes = json!([{ "pid": 7, "started": "123" }, { "pid": 8, "started": "124" }]);
        for value in [
            json!({ "processes": processes, "dir": "/d", "url": "nats://h" }),
            json!({ "processes": processes, "dir": "/d", "url": "postgres://h", "major": 18 }),
            json!({ "processes": processes, "dir": "/d", "url": "amqp://h", "management_url": "http://h" }),
        ] {
            assert_eq!(Entry::from_json(&value).to_json(), value);
        }
    }
}
