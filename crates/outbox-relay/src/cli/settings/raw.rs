//! A value of the configuration as it was written, before `resolve` parses it.

use super::path::KeyPath;
use super::registry::Registry;
use crate::admin::failure::problem::Origin;

/// An unparsed value, and the line of the file, the variable or the flag that set it.
#[derive(Debug, Clone)]
pub(crate) struct RawEntry {
    pub(crate) raw: Raw,
    pub(crate) origin: Origin,
}

/// A value before it is checked against its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Raw {
    /// A TOML string.
    String(String),
    /// A TOML integer.
    Integer(String),
    /// Text without a TOML type to check: a variable, a flag or JSON.
    Untyped(String),
    /// An option of a URL. Errors do not quote it, because a wrong separator makes the next secret part of it.
    UrlOption(String),
    /// A TOML boolean.
    Boolean(bool),
    /// A route's subtable, possibly empty. Written as `{}` in an environment variable or `--set`.
    Table,
    /// A TOML array of strings.
    List(Vec<String>),
    /// Any other TOML value, identified by its type name.
    OtherType(&'static str),
}

impl Raw {
    /// Classifies the text that an environment variable or `--set` gives to `path`.
    ///
    /// `{}` is an empty table, as in `--set route.stdout={}`, except where it is an empty JSON object.
    pub(super) fn from_text(text: &str, path: &KeyPath, registry: &Registry) -> Self {
        if text.trim() != "{}" {
            return Self::Untyped(text.to_owned());
        }

        // The registry lacks this key if a custom publisher is named `headers`. The path is then that of its table.
        let takes_json = path.key == "route.headers" && registry.has_key(&path.key);
        if takes_json { Self::Untyped("{}".to_owned()) } else { Self::Table }
    }
}
