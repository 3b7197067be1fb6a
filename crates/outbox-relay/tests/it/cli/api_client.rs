//! A minimal HTTP client for the API that validates each response against the relay's OpenAPI document.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::rc::Rc;

use boon::{Compiler, SchemaIndex, Schemas};
use outbox_testkit::services::process::wait_until;
use serde_json::Value;

use crate::cli::running::TIMEOUT;

#[derive(Debug)]
pub(crate) struct Response {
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
        let response = client.request("GET", "/openapi.json", "", b"");
        assert_eq!(response.status, 200, "{response:?}");
        client.description = response.body;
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
        let mut response = None;
        let found = wait_until(TIMEOUT, || {
            let found = self.request(method, path, headers, body.as_bytes());
            response = Some(found).filter(|found| found.status != 429);
            response.is_some()
        });
        assert!(found, "{method} {path}: still rate-limited at the deadline");
        let response = response.unwrap();
        assert_eq!(response.status, status, "{method} {path} {body}: {response:?}");
        self.validate(method, path, &response);
        response.body
    }

    pub(crate) fn request(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> Response {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (own, length) = (&self.headers, body.len());
        let head = format!("{method} /api/v1{path} HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n");
        stream.write_all(format!("{head}{own}{headers}\r\n").as_bytes()).unwrap();
        // The server may reject the request before reading the whole body.
        let _ = stream.write_all(body);
        let mut response = Vec::new();
        let read = stream.read_to_end(&mut response);
        let response = String::from_utf8(response).unwrap();
        let whole = response.split_once("\r\n\r\n");
        let (head, body) = whole.unwrap_or_else(|| panic!("{method} {path}: no response: {read:?} {response:?}"));
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Response { status, head: head.to_lowercase(), body: serde_json::from_str(body).unwrap_or_default() }
    }

    /// Panics if the response does not match the operation's schema in the OpenAPI document.
    pub(crate) fn validate(&self, method: &str, path: &str, response: &Response) {
        let path = path.split('?').next().unwrap();
        let paths = &self.description["paths"];
        let template = format!("{}/{{event_id}}", path.rsplit_once('/').unwrap_or_default().0);
        let path = if paths[path].is_null() { &template } else { path };
        let described =
            &paths[path][method.to_lowercase()]["responses"]["200"]["content"]["application/json"]["schema"];
        let schema = match response.status {
            200 => described["$ref"].as_str().unwrap_or_else(|| panic!("{method} {path} is not described")),
            _ => "#/components/schemas/Error",
        };
        let (schemas, indices) = &*self.schemas;
        if let Err(error) = schemas.validate(&response.body, indices[schema]) {
            panic!("{method} {path}: {error:#}: {response:?}");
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
