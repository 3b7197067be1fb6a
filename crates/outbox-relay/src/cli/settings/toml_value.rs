//! Converts single TOML values to the unparsed form that environment variables and flags have too.

use toml::de::{DeArray, DeTable, DeValue};

use super::keys::Kind;
use super::raw::Raw;

/// Converts the value of an ordinary key. The result keeps the TOML type, so that it can be checked against the key.
pub(super) fn to_raw(value: &DeValue<'_>) -> Raw {
    match value {
        DeValue::String(text) => Raw::String(text.clone().into_owned()),
        // The keys parse only decimal digits, so an integer such as `0x10` is refused like any other type.
        DeValue::Integer(number) if number.radix() == 10 => Raw::Integer(number.as_str().to_owned()),
        DeValue::Array(items) => to_raw_list(items),
        DeValue::Boolean(switch) => Raw::Boolean(*switch),
        other => Raw::OtherType(other.type_str()),
    }
}

/// Converts an array. Only arrays of strings are supported.
fn to_raw_list(items: &DeArray<'_>) -> Raw {
    let mut strings = Vec::new();
    for item in items.iter() {
        let DeValue::String(text) = item.get_ref() else { return Raw::OtherType("array") };
        strings.push(text.clone().into_owned());
    }
    Raw::List(strings)
}

/// If a key of this kind can take a table or an array as its value, returns the text that an environment variable would
/// have for `value`, so that one parser serves both. Returns `None` for any other key.
pub(super) fn to_variable_text(kind: Kind, value: &DeValue<'_>) -> Option<String> {
    match (kind, value) {
        // An array of tables, such as `[[capture.table]]`.
        (Kind::Tables, _) => Some(to_json(value).to_string()),
        // Any value, such as a route's `body`. The string `"a"` becomes `a`, and the array `["a"]` stays JSON.
        (Kind::Any, _) => match to_json(value) {
            serde_json::Value::String(text) => Some(text),
            json => Some(json.to_string()),
        },
        (Kind::SecretTable, DeValue::Table(table)) => Some(to_json_of_strings(table).to_string()),
        _ => None,
    }
}

/// Converts a table of strings. A member that is not a string becomes `null`, which the key's parser refuses.
fn to_json_of_strings(table: &DeTable<'_>) -> serde_json::Value {
    let mut object = serde_json::Map::new();
    for (name, value) in table {
        let member = match value.get_ref().as_str() {
            Some(text) => text.into(),
            None => serde_json::Value::Null,
        };
        object.insert(name.get_ref().to_string(), member);
    }
    object.into()
}

/// Converts a TOML value to JSON. A number that JSON cannot hold becomes text.
fn to_json(value: &DeValue<'_>) -> serde_json::Value {
    match value {
        DeValue::String(text) => text.as_ref().into(),
        DeValue::Boolean(switch) => (*switch).into(),
        DeValue::Array(items) => items.iter().map(|item| to_json(item.get_ref())).collect(),
        DeValue::Table(table) => {
            table.iter().map(|(key, item)| (key.get_ref().to_string(), to_json(item.get_ref()))).collect()
        }
        DeValue::Integer(number) => match i64::from_str_radix(number.as_str(), number.radix()) {
            Ok(integer) => integer.into(),
            Err(_) => number.as_str().into(),
        },
        DeValue::Float(number) => match number.as_str().parse().ok().and_then(serde_json::Number::from_f64) {
            Some(finite) => finite.into(),
            None => number.as_str().into(),
        },
        DeValue::Datetime(time) => time.to_string().into(),
    }
}
