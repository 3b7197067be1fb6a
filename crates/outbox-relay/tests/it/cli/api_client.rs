//! A minimal HTTP client for the API that validates each response against the relay's OpenAPI document.

use std::collections::HashMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::rc::Rc;
use std::time::{Duration, Instant};

use boon::{Compiler, SchemaIndex, Schemas};
use outbox_fixtures::wait::{block_until, guard};
use serde_json::Value;

use crate::cli::running::TOKEN;

/// The relay closes a connection that it has not served within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// Fetches the OpenAPI document. `headers` are sent with every request, and each must end in CRLF. Unless they
    /// have a token, [`TOKEN`] is sent too.
    pub(crate) fn new(address: &str, headers: &str) -> Self {
        let (address, mut headers) = (address.to_owned(), headers.to_owned());
        if !headers.contains("Authorization: ") {
            headers += &format!("Authorization: Bearer {TOKEN}\r\n");
        }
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
        block_until(&format!("{method} {path} passes the rate limit"), || {
            let found = self.request(method, path, headers, body.as_bytes());
            response = Some(found).filter(|found| found.status != 429);
            response.is_some()
        });
        let response = response.unwrap();
        assert_eq!(response.status, status, "{method} {path} {body}: {response:?}");
        self.validate(method, path, &response);
        response.body
    }

    pub(crate) fn request(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> Response {
        let (own, length) = (&self.headers, body.len());
        let head = format!("{method} /api/v1{path} HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n");
        let response = exchange(&self.address, &format!("{head}{own}{headers}\r\n"), body);
        let whole = response.split_once("\r\n\r\n");
        let (head, body) = whole.unwrap_or_else(|| panic!("{method} {path}: no response: {response:?}"));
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

/// Sends a request on a new connection and returns the whole response. If the machine stalls for so long that the relay
/// closes the connection without serving it, the request is sent again.
pub(crate) fn exchange(address: &str, head: &str, body: &[u8]) -> String {
    let mut response = Vec::new();
    block_until("the relay serves a request", || {
        let started = Instant::now();
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(guard())).unwrap();

        // The server may reject the request and reset the connection before reading the whole body.
        let _ = stream.write_all(head.as_bytes());
        let _ = stream.write_all(body);
        let _ = stream.read_to_end(&mut response);
        !response.is_empty() || started.elapsed() < REQUEST_TIMEOUT
    });
    String::from_utf8(response).unwrap()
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
