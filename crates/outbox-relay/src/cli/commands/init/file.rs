//! The file that `init` creates or extends.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek as _, Write as _};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use outbox_tls::text;
use serde_json::Value;

use crate::admin::failure::CommandError;
use crate::cli::settings::{text_file, token_file};

/// A configuration file that exists already.
pub(super) struct Existing<'a> {
    path: &'a Path,
    /// The content as it is stored.
    bytes: Vec<u8>,
    pub(super) text: String,
    tables: Value,
}

impl<'a> Existing<'a> {
    /// Returns `None` if there is no such file, and fails if it is not a relay's configuration.
    pub(super) fn read(path: &'a Path) -> Result<Option<Self>, CommandError> {
        if !path.is_file() {
            return Ok(None);
        }

        let unreadable = |error: io::Error| refusal(path, &format!("cannot be read ({error})"));
        let bytes =
            File::open(path).and_then(|file| text::read_bytes(file, text_file::MAX_BYTES)).map_err(unreadable)?;
        let text = text::decode(&bytes).map_err(unreadable)?;

        // The parser's error quotes the file, which may hold secrets.
        let tables = toml::from_str(&text).map_err(|_| refusal(path, "is not valid TOML"))?;

        let file = Self { path, bytes, text, tables };
        if !["database", "route", "consumer"].into_iter().any(|table| file.has(table)) {
            return Err(refusal(path, "is not a relay's configuration"));
        }
        Ok(Some(file))
    }

    pub(super) fn has(&self, table: &str) -> bool {
        self.tables.get(table).is_some()
    }

    pub(super) fn consumers(&self) -> &[Value] {
        match self.tables.get("consumer") {
            Some(Value::Array(consumers)) => consumers,
            _ => &[],
        }
    }

    /// Returns the template of the stream to which the file's first Redis route publishes.
    pub(super) fn redis_stream(&self) -> Option<&str> {
        let table = self.tables.get("route")?.as_array()?.iter().find_map(|route| route.get("redis"))?;
        Some(table["stream"].as_str().unwrap_or("{aggregate_type}"))
    }

    pub(super) fn consumer_count(&self) -> usize {
        self.consumers().len()
    }

    pub(super) fn first_consumer_name(&self) -> Option<&str> {
        self.consumers().first().and_then(name_of)
    }

    /// Fails unless a `[[route]]` can be added, which requires a file with consumers and no route. A file with neither
    /// may get its routes from environment variables, and so may already publish.
    pub(super) fn check_new_publisher(&self) -> Result<(), CommandError> {
        if self.has("route") || !self.has("consumer") {
            return Err(refusal(self.path, "configures an outbox"));
        }
        Ok(())
    }

    /// Fails unless a `[[consumer]]` with this name can be added.
    pub(super) fn check_new_consumer(&self, name: &str) -> Result<(), CommandError> {
        if self.has("outboxes") {
            return Err(refusal(self.path, "has `[outboxes]`, which cannot be combined with `[[consumer]]`"));
        }

        if self.consumers().iter().any(|consumer| name_of(consumer) == Some(name)) {
            return Err(CommandError::Failed(format!(
                "{:?} already exists and has the consumer `{name}`; name another with --name",
                self.path
            )));
        }
        Ok(())
    }

    /// Replaces the file's text with `extended`, which has all of it and more.
    pub(super) fn extend_to(&self, extended: &str) -> Result<(), CommandError> {
        // TOML does not allow `[[consumer]]` after the list has been written in another form, such as `consumer = […]`.
        if toml::from_str::<Value>(extended).is_err() {
            return Err(refusal(self.path, "does not write its consumers as `[[consumer]]` tables"));
        }

        self.write(extended).map_err(|error| CommandError::Failed(format!("cannot add to {:?}: {error}", self.path)))
    }

    /// Writes in place, so that the file keeps its owner, mode and links.
    fn write(&self, text: &str) -> io::Result<()> {
        let mut text = text.to_owned();
        let line_end = self.encode("\r\n");
        if self.bytes.windows(line_end.len()).any(|window| window == line_end) {
            text = text.replace('\n', "\r\n");
        }
        if self.bytes.starts_with(&self.encode("\u{feff}")) {
            text.insert(0, '\u{feff}');
        }

        let mut file = OpenOptions::new().write(true).open(self.path)?;
        let written = file.write_all(&self.encode(&text));
        if written.is_err() {
            // A partly written file would break a configuration that worked.
            let _ = file.rewind().and_then(|()| file.write_all(&self.bytes));
            let _ = file.set_len(self.bytes.len() as u64);
        }
        written
    }

    /// Returns `text` in the encoding that the file's byte order mark announces.
    fn encode(&self, text: &str) -> Vec<u8> {
        match self.bytes[..] {
            [0xFF, 0xFE, ..] => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            [0xFE, 0xFF, ..] => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            _ => text.into(),
        }
    }
}

/// Creates the configuration file, and its token file unless that exists.
pub(super) fn create(path: &Path, text: &str) -> Result<(), CommandError> {
    let token = hex::encode(random_bytes()?) + "\n";
    create_private(path, text)?;

    let token_path = token_file::default_path(path);
    if token_path.exists() {
        return Ok(());
    }
    create_private(&token_path, &token).inspect_err(|_| {
        // Otherwise `init` could not be run again.
        let _ = fs::remove_file(path);
    })
}

/// Creates a file with a webhook's signing secret, unless it exists.
pub(super) fn create_signing_secret(path: &Path) -> Result<(), CommandError> {
    if path.exists() {
        return Ok(());
    }
    create_private(path, &format!("whsec_{}\n", BASE64_STANDARD.encode(random_bytes()?)))
}

fn random_bytes() -> Result<[u8; 32], CommandError> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| CommandError::Failed(format!("cannot generate a secret: {error}")))?;
    Ok(bytes)
}

/// Creates a file that only its owner can read, since it may hold credentials.
fn create_private(path: &Path, text: &str) -> Result<(), CommandError> {
    write_new(path, text).map_err(|error| CommandError::Failed(format!("cannot create {path:?}: {error}")))
}

fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

    let written = options.open(path)?.write_all(text.as_bytes());
    if written.is_err() {
        // Remove a partly written file, because `init` refuses to overwrite one and could not be run again.
        let _ = fs::remove_file(path);
    }
    written
}

fn name_of(consumer: &Value) -> Option<&str> {
    consumer.get("name")?.as_str()
}

fn refusal(path: &Path, reason: &str) -> CommandError {
    CommandError::Failed(format!("{path:?} already exists and {reason}; choose another file with --config"))
}
