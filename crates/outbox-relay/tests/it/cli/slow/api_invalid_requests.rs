//! Malformed requests derived from the OpenAPI document. Each must get a useful error and leave the relay running.

use outbox_fixtures::tier::is_full;
use serde_json::{Value, json};

use crate::cli::api_client::{Client, Response};
use crate::cli::database::migrated;
use crate::cli::running::Running;

const JSON: &str = "Content-Type: application/json\r\n";

/// Ordinary and boundary values of every JSON type.
fn values() -> Vec<Value> {
    let long = "ä".repeat(5_000);
    let texts = [
        "",
        " ",
        "x",
        "\0",
        "'; DROP TABLE outbox.events; --",
        "%",
        "\r\nX: y",
        "infinity",
        "-2h",
        "now",
        "2h",
        "true",
    ];
    let numbers = [json!(0), json!(-1), json!(1.5), json!(1e300), json!(i64::MAX), json!(u64::MAX)];
    let nested =
        [json!(null), json!(true), json!(false), json!([]), json!([[]]), json!({}), json!([null]), json!([long])];
    texts.into_iter().map(Value::from).chain([json!(long)]).chain(numbers).chain(nested).collect()
}

fn encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// Asserts that the response is not a server error, and that any error names both a location and a problem.
fn assert_descriptive(api: &Client, method: &str, path: &str, response: &Response) {
    let Response { status, body, .. } = response;
    assert!([200, 400, 404, 405, 413, 415, 429, 431].contains(status), "{method} {path}: {response:?}");
    api.validate(method, path, response);
    let error = body["error"].as_str();
    assert!(*status == 200 || error.is_some_and(|text| text.contains(": ")), "{method} {path}: {response:?}");
}

#[test]
fn malformed_requests_get_descriptive_client_errors() {
    let db = migrated("cli_api_hostile");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    let running = Running::start(directory.path(), &env);
    let address = running.log_with("admin")["admin"].as_str().unwrap().to_owned();
    let api = Client::new(&address, "Host: localhost\r\n");
    let request = |method: &str, path: &str, headers: &str, body: &[u8]| {
        let response = api.request(method, path, headers, body);
        assert_descriptive(&api, method, path, &response);
        response.status
    };
    // Use a fixed sample of the values, or all of them in a full run.
    let mut random = fastrand::Rng::with_seed(7);
    let some = if is_full() { values().len() } else { 2 };
    let (mut requests, parameters) = (0, &api.description["paths"]["/retries"]["get"]["parameters"]);
    for (path, operations) in api.description["paths"].as_object().unwrap() {
        for method in ["PUT", "DELETE", "PATCH", "OPTIONS", "TRACE", "NONSENSE"] {
            assert_eq!(request(method, path, JSON, b"{}"), 405, "{method} {path}");
        }
        let Some(post) = operations.get("post") else {
            let names = parameters.as_array().unwrap().iter().map(|parameter| parameter["name"].as_str().unwrap());
            for name in names.chain(["unknown"]) {
                for value in random.choose_multiple(values(), some) {
                    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                    request("GET", &format!("{path}?{name}={}", encoded(&text)), "", b"");
                    requests += 1;
                }
            }
            for malformed in ["%", "%zz=1", "a=%ff", "limit=1&limit=2", "&&==&"] {
                assert_eq!(request("GET", &format!("{path}?{malformed}"), "", b""), 400, "{path}?{malformed}");
            }
            continue;
        };
        let schema = post["requestBody"]["content"]["application/json"]["schema"]["$ref"].as_str().unwrap();
        let schema = api.description.pointer(schema.trim_start_matches('#')).unwrap();
        let names: Vec<&String> = schema["properties"].as_object().unwrap().keys().collect();
        for name in &names {
            for value in random.choose_multiple(values(), some) {
                // Combine the value with other fields, which may be valid.
                let mut body = json!({ "reason": "test", "aggregate_type": "order" });
                body[random.choice(&names).unwrap().as_str()] = random.choice(values()).unwrap();
                body[name.as_str()] = value;
                request("POST", path, JSON, body.to_string().as_bytes());
                requests += 1;
            }
        }
        let deep = "[".repeat(50_000);
        for body in ["", "{", "null", "[]", "{}", "{\"all\": true, }", "{\"unknown\": 1}", &deep] {
            assert_eq!(request("POST", path, JSON, body.as_bytes()), 400, "{path}: {body:.20}");
        }
        assert_eq!(request("POST", path, JSON, b"{\"reason\": \"\xff\"}"), 400);
        assert_eq!(request("POST", &format!("{path}?all=true"), JSON, b"{\"all\": true}"), 400);
        for kind in ["", "Content-Type: text/plain\r\n", "Content-Type: application/x-www-form-urlencoded\r\n"] {
            assert_eq!(request("POST", path, kind, b"{\"all\": true}"), 415, "{path}: {kind}");
        }
        assert_eq!(request("POST", path, JSON, &vec![b' '; 500_000]), 413);
    }
    assert!(requests > 100 * some, "{requests}");
    for path in ["", "/", "/status/", "/nowhere", "/dead-letters/a/b", "/../livez"] {
        assert_eq!(request("GET", path, "", b""), 404, "{path}");
    }
    for id in ["x", "%zz", "%ff", "%00", &"x".repeat(5_000)] {
        assert_eq!(request("GET", &format!("/dead-letters/{id}"), "", b""), 400, "{id:.20}");
    }
    assert_eq!(request("GET", "/status", &format!("X-Long: {}\r\n", "x".repeat(20_000)), b""), 431);
    // A purge whose cursor is beyond every row succeeds and deletes nothing.
    let nothing =
        api.post("/history/purge", &json!({ "before": "1d", "after": i64::MAX, "reason": "test" }).to_string());
    assert_eq!(nothing, json!({ "affected": 0 }));
    api.get("/status");
    running.signal("-TERM");
    let panicked: Vec<String> = running.stderr.iter().filter(|line| line.contains("panicked")).collect();
    assert_eq!(panicked, [""; 0]);
}
