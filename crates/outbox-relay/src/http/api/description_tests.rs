//! `openapi.json` against the code: neither has an operation or a field that the other lacks.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::*;

fn description() -> Value {
    serde_json::from_str(DESCRIPTION).unwrap()
}

/// What a reference leads to.
fn followed<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    match value["$ref"].as_str() {
        Some(reference) => document.pointer(reference.trim_start_matches('#')).unwrap(),
        None => value,
    }
}

fn names(object: &Value) -> BTreeSet<String> {
    object.as_object().into_iter().flat_map(Map::keys).cloned().collect()
}

#[test]
fn the_description_has_the_operations_of_the_router() {
    let document = description();
    let described: BTreeSet<String> = names(&document["paths"])
        .into_iter()
        .flat_map(|path| names(&document["paths"][&path]).into_iter().map(move |verb| format!("{verb} {path}")))
        .collect();
    let verb = |verb| if verb == Verb::Get { "get" } else { "post" };
    let served: BTreeSet<String> = OPERATIONS.iter().map(|(get, path, _)| format!("{} {path}", verb(*get))).collect();
    assert_eq!(described, served);
    assert_eq!(document["servers"][0]["url"], PREFIX);
}

#[test]
fn the_description_has_the_fields_that_are_read() {
    let document = description();
    for (verb, path, operation) in OPERATIONS {
        let described = match verb {
            Verb::Get => {
                let parameters = document["paths"][path]["get"]["parameters"].as_array().cloned().unwrap_or_default();
                let parameters = parameters.iter().map(|parameter| followed(&document, parameter));
                let queried = parameters.filter(|parameter| parameter["in"] == "query");
                queried.map(|parameter| parameter["name"].as_str().unwrap().to_owned()).collect()
            }
            Verb::Post => {
                let body = &document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"];
                names(&followed(&document, body)["properties"])
            }
        };
        let id = "00000000-0000-4000-8000-000000000001";
        let refused = Question::read(operation, id, Fields::from_json(b"{\"?\":0}").unwrap()).unwrap_err();
        let refused = refused.to_string();
        let known = refused.strip_prefix("?: unknown field; valid fields: ").unwrap();
        let read = known.split(", ").filter(|name| *name != "none").map(str::to_owned).collect();
        assert_eq!(described, read, "{path}");
    }
}
