//! Completes the OpenAPI document that utoipa generates from the handlers.
//!
//! It adds what all operations share, such as authentication, the `outbox` parameter and the error response, so that
//! each handler need not declare them.
//!
//! Behind a proxy that adds a path prefix, the document's server URL lacks that prefix.

use serde_json::{Value, json};
use utoipa::openapi::OpenApi;

use crate::http::directory::Directory;

const DESCRIPTION: &str = "Responses match the CLI's `--output json`. A write request requires a filter or `all` and \
    processes at most one batch. While the response contains `next`, repeat the request with `after` set to that \
    value, and with the response's `until` if present.";
const TOKEN: &str = "The value of `admin.token`, or of `admin.read_token` for GET requests.";
const OUTBOX: &str = "The outbox to act on, from `/outboxes`.";
const FAILED: &str = "The request failed. Nothing was changed, except that a write may have been applied after a 503.";

/// Adds the parts that all operations share to the generated OpenAPI document. `base` is the API's mount path.
pub(super) fn complete(generated: &OpenApi, base: &str, directory: &Directory) -> Value {
    let mut document = with_released_names(generated);

    document["info"]["version"] = json!("1");
    document["info"]["description"] = json!(DESCRIPTION);
    document["servers"] = json!([{ "url": base }]);
    document["security"] = json!([{ "token": [] }, {}]);
    document["components"]["securitySchemes"]["token"] =
        json!({ "type": "http", "scheme": "bearer", "description": TOKEN });

    for (path, operations) in entries(&mut document["paths"]) {
        for (_method, operation) in entries(operations) {
            complete_operation(operation, path, directory);
        }
    }

    document
}

/// Converts the document to JSON, and renames schemas such as utoipa's `Items_DeadLetter` to `DeadLetters`, because
/// generated clients depend on the released names.
fn with_released_names(generated: &OpenApi) -> Value {
    // Replace the names in the serialized text, which also covers each `$ref` to them. The closing quote in the
    // pattern ensures that only a whole name matches.
    let mut text = json!(generated).to_string();
    if let Some(components) = &generated.components {
        for item in components.schemas.keys().filter_map(|name| name.strip_prefix("Items_")) {
            text = text.replace(&format!("Items_{item}\""), &format!("{item}s\""));
        }
    }

    serde_json::from_str(&text).unwrap_or_default()
}

fn complete_operation(operation: &mut Value, path: &str, directory: &Directory) {
    let id = operation["operationId"].as_str().map(camel_case);
    operation["operationId"] = json!(id);
    operation["tags"] = json!([tag(path)]);

    if let Some(outbox) = outbox_parameter(path, directory) {
        let mut parameters = operation["parameters"].as_array().cloned().unwrap_or_default();
        parameters.push(outbox);
        operation["parameters"] = Value::Array(parameters);
    }

    operation["responses"]["200"]["description"] = json!("Success.");
    operation["responses"]["default"] = json!({
        "description": FAILED,
        "content": { "application/json": { "schema": { "$ref": "#/components/schemas/Error" } } },
    });
}

/// Operations are grouped by the first segment of their path.
fn tag(path: &str) -> &str {
    match path.split('/').nth(1) {
        Some("openapi.json") | None => "status",
        Some(segment) => segment,
    }
}

/// Describes the `outbox` query parameter, if the operations at `path` have it. A router for a single outbox has no
/// such parameter.
fn outbox_parameter(path: &str, directory: &Directory) -> Option<Value> {
    if directory.is_single() {
        return None;
    }

    // The parameter is optional if the endpoint has an outbox to fall back to. `/status` takes the first one even where
    // the other endpoints find the choice ambiguous.
    let default = match path {
        "/openapi.json" | "/outboxes" => return None,
        "/status" => directory.default_or_first_outbox(),
        _ => directory.default_outbox(),
    };
    Some(json!({
        "name": "outbox",
        "in": "query",
        "required": default.is_none(),
        "description": OUTBOX,
        "schema": { "type": "string" },
    }))
}

/// Returns the keys and values of a JSON object.
fn entries(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flatten()
}

fn camel_case(snake_case: &str) -> String {
    let mut words = snake_case.split('_');
    let mut name = words.next().unwrap_or_default().to_owned();
    for (initial, rest) in words.filter_map(|word| word.split_at_checked(1)) {
        name.push_str(&initial.to_uppercase());
        name.push_str(rest);
    }
    name
}
