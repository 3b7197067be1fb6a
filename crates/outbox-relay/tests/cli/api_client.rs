//! A minimal HTTP client for the API that validates each response against the relay's OpenAPI document.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::rc::Rc;

use boon::{Compiler, SchemaIndex, Schemas};
use outbox_testkit::services::process::wait_until;
use serde_json::Value;

use crate::running::PATIENCE;

#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Value,
}

#[derive(Clone)]
pub(crate) struct Client {
    address: String,
    headers: String,
    pub(crate) description: Value,
    schemas: Rc<(Schemas, HashMap<String, SchemaIndex>)>,
}

impl Client {
    /// Fetches the OpenAPI document. `headers` are sent with every request, and each must end in CRLF.
    pub(crate) fn new(address: &str, headers: &str) -> Self {
        let (address, headers) = (address.to_owned(), headers.to_owned());
        let mut client = Self { address, headers, description: Value::Null, schemas: Rc::default() };
        let answer = client.ask("GET", "/openapi.json", "", b"");
        assert_eq!(answer.status, 200, "{answer:?}");
        client.description = answer.body;
        client.schemas = Rc::new(compiled(&client.description));
        client
    }

    /// A copy of this client that sends different headers.
    pub(crate) fn with_headers(&self, headers: &str) -> Self {
        Self { headers: headers.to_owned(), ..self.clone() }
    }

    pub(crate) fn get(&self, path: &str) -> Value {
        self.expect(200, "GET", path, "")
    }

    pub(crate) fn post(&self, path: &str, body: &str) -> Value {
        self.expect(200, "POST", path, body)
    }

    /// Sends a request, retrying on 429, and checks the response's status and schema.
    pub(crate) fn expect(&self, status: u16, method: &str, path: &str, body: &str) -> Value {
        let headers = if method == "POST" { "Content-Type: application/json\r\n" } else { "" };
        let mut answer = None;
        let found = wait_until(PATIENCE, || {
            let found = self.ask(method, path, headers, body.as_bytes());
            answer = Some(found).filter(|found| found.status != 429);
            answer.is_some()
        });
        assert!(found, "{method} {path}: still rate-limited at the deadline");
        let answer = answer.unwrap();
        assert_eq!(answer.status, status, "{method} {path} {body}: {answer:?}");
        self.validate(method, path, &answer);
        answer.body
    }

    pub(crate) fn ask(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> Answer {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let (own, length) = (&self.headers, body.len());
        let head = format!("{method} /api/v1{path} HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n");
        stream.write_all(format!("{head}{own}{headers}\r\n").as_bytes()).unwrap();
        // The server may reject the request before reading the whole body.
        let _ = stream.write_all(body);
        let mut answer = Vec::new();
        let read = stream.read_to_end(&mut answer);
        let answer = String::from_utf8(answer).unwrap();
        let whole = answer.split_once("\r\n\r\n");
        let (head, body) = whole.unwrap_or_else(|| panic!("{method} {path}: no response: {read:?} {answer:?}"));
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Answer { status, head: head.to_lowercase(), body: serde_json::from_str(body).unwrap_or_default() }
    }

    /// Panics if the response does not match the operation's schema in the OpenAPI document.
    pub(crate) fn validate(&self, method: &str, path: &str, answer: &Answer) {
        let path = path.split('?').next().unwrap();
        let paths = &self.description["paths"];
        let template = format!("{}/{{event_id}}", path.rsplit_once('/').unwrap_or_default().0);
        let path = if paths[path].is_null() { &template } else { path };
        let described =
            &paths[path][method.to_lowercase()]["responses"]["200"]["content"]["application/json"]["schema"];
        let schema = match answer.status {
            200 => described["$ref"].as_str().unwrap_or_else(|| panic!("{method} {path} is not described")),
            _ => "#/components/schemas/Error",
        };
        let (schemas, indices) = &*self.schemas;
        if let Err(error) = schemas.validate(&answer.body, indices[schema]) {
            panic!("{method} {path}: {error:#}: {answer:?}");
        }
    }
}

/// Compiles the document's schemas and indexes them by `$ref`.
fn compiled(description: &Value) -> (Schemas, HashMap<String, SchemaIndex>) {
    let (mut schemas, mut compiler) = (Schemas::new(), Compiler::new());
    compiler.enable_format_assertions();
    compiler.add_resource("http://relay/openapi.json", description.clone()).unwrap();
    let mut compile = |name: &String| {
        let reference = format!("#/components/schemas/{name}");
        let index = compiler.compile(&format!("http://relay/openapi.json{reference}"), &mut schemas);
        (reference, index.unwrap_or_else(|error| panic!("{error:#}")))
    };
    let indices = description["components"]["schemas"].as_object().unwrap().keys().map(&mut compile).collect();
    (schemas, indices)
}
