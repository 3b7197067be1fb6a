//! No output has a piece of a secret, however the secret is damaged. Every server is a mock on loopback.

mod search;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::thread;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use outbox_fixtures::certificates::{Authority, Validity};
use outbox_fixtures::tier;
use outbox_fixtures::wait::{block_until, block_until_rows, guard};
use outbox_testkit::services::postgres::TestDb;
use serde_json::{Value, json};

use self::search::Search;
use self::table::{FILES, Form, Input, inputs};
use crate::cli::api_client::exchange;
use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::Running;

/// It starts with a slash, as some secrets in base64 do.
const TOKEN: &str = "/q7XnB2vLr9TzKd4WmYc8HsJf3GpVa6NeU5xRb1Z";

/// Keeps the cloud libraries on loopback, and has the relay store its errors every second.
const COMMON: &str = "PATH=/usr/bin:/bin AWS_EC2_METADATA_DISABLED=true AWS_ENDPOINT_URL=http://{mock} \
                      AWS_ENDPOINT_URL_STS=http://{mock} AWS_MAX_ATTEMPTS=1 GCE_METADATA_HOST={mock} log.level=trace";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Damage {
    None,
    EscapedLineBreaks,
    MissingLineBreaks,
    Crlf,
    Quotes,
    ByteOrderMark,
    Truncated,
    Base64,
    WrongKind,
    InPlaceOfPath,
}

const DAMAGES: [Damage; 10] = [
    Damage::None,
    Damage::EscapedLineBreaks,
    Damage::MissingLineBreaks,
    Damage::Crlf,
    Damage::Quotes,
    Damage::ByteOrderMark,
    Damage::Truncated,
    Damage::Base64,
    Damage::WrongKind,
    Damage::InPlaceOfPath,
];

/// The secrets and servers that all cases share.
struct World {
    placeholders: Vec<(&'static str, String)>,
    search: Search,
}

impl World {
    fn new() -> Self {
        let identity = Authority::new().issue("client", Validity::Valid);
        let key_body: String = identity.key_pem.lines().filter(|line| !line.starts_with('-')).collect();
        let mock = serve(b"");
        let nats = serve(b"INFO {\"nonce\": \"n\", \"headers\": true, \"max_payload\": 1048576}\r\n");

        let placeholders = vec![
            ("{token}", TOKEN.to_owned()),
            ("{key_json}", json!(identity.key_pem).to_string()),
            ("{key}", identity.key_pem),
            ("{certificate}", identity.cert_pem),
            ("{mock}", mock.to_string()),
            ("{port}", mock.port().to_string()),
            ("{nats}", nats.to_string()),
        ];
        Self { placeholders, search: Search::new(&[TOKEN, key_body.trim_end_matches('=')]) }
    }

    fn fill(&self, text: &str) -> String {
        // A URL's password would have its slash encoded.
        let text = text.replace("{token}@", &format!("{}@", TOKEN.replace('/', "%2F")));
        self.placeholders.iter().fold(text, |text, (name, value)| text.replace(name, value))
    }

    fn damaged(&self, input: &Input, damage: Damage) -> String {
        let intact = self.fill(input.secret);
        let saved = format!("{}\n", intact.trim_end());

        let secret = match damage {
            Damage::None | Damage::InPlaceOfPath => intact,
            Damage::EscapedLineBreaks => saved.replace('\n', r"\n"),
            Damage::MissingLineBreaks => saved.replace('\n', " "),
            Damage::Crlf => saved.replace('\n', "\r\n"),
            Damage::Quotes => format!("\"{intact}\""),
            Damage::ByteOrderMark => format!("\u{feff}{intact}"),
            Damage::Truncated => intact[..intact.rfind(&TOKEN[30..]).unwrap_or(intact.len().saturating_sub(60))].into(),
            Damage::Base64 => STANDARD.encode(saved),
            Damage::WrongKind if input.secret.contains("{key}") => self.fill(r#"{"private_key": {key_json}}"#),
            Damage::WrongKind => self.fill("{key}"),
        };
        self.fill(input.wrapper).replace("{json}", &json!(secret).to_string()).replace("{secret}", &secret)
    }
}

/// Starts a server that sends `greeting`, and refuses whatever follows in the client's protocol.
fn serve(greeting: &'static [u8]) -> SocketAddr {
    let refuse = move |mut stream: TcpStream| {
        stream.write_all(greeting)?;
        let mut request = [0; 16 * 1024];
        let length = stream.read(&mut request)?;

        let response: &[u8] = match &request[..length] {
            // PostgreSQL's request for TLS. The client loads its files only once that is accepted.
            [0, 0, 0, 8, ..] => b"S",
            [b'C', b'O', b'N', b'N', b'E', b'C', b'T', b' ', b'{', ..] => b"-ERR 'Authorization Violation'\r\n",
            _ => b"HTTP/1.1 401 Unauthorized\r\nConnection: close\r\nContent-Length: 13\r\n\r\ninvalid_grant",
        };
        stream.write_all(response)?;
        stream.shutdown(std::net::Shutdown::Write)?;
        std::io::copy(&mut stream, &mut std::io::sink())
    };

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || refuse(stream));
        }
    });
    address
}

fn variable(name: &str) -> String {
    if !name.contains('.') {
        return name.to_owned();
    }
    let indexed =
        name.replace("consumer.", "consumer.0.").replace("source.", "source.0.").replace("route.", "route.0.");
    format!("OUTBOX__{}", indexed.replace('.', "__").to_uppercase())
}

/// Returns the variables that can carry the damaged text, each with its value.
fn carriers(input: &Input, damage: Damage, text: &str) -> Vec<(String, String)> {
    let name = variable(&input.name);
    let path = if damage == Damage::InPlaceOfPath { text } else { "secret" }.to_owned();

    match input.form {
        Form::ValueOrFile => vec![(format!("{name}_FILE"), path), (name, text.to_owned())],
        Form::Value => vec![(name, text.to_owned())],
        Form::File => vec![(name, path)],
        Form::NamedElsewhere => vec![("UNUSED".to_owned(), String::new())],
    }
}

/// Runs the commands and a relay with one damaged input, and returns everything that they show or store.
fn outputs(world: &World, input: &Input, damage: Damage) -> Vec<(String, String)> {
    let directory = tempfile::tempdir().unwrap();
    let text = world.damaged(input, damage);
    for (name, content) in FILES {
        fs::write(directory.path().join(name), world.fill(content)).unwrap();
    }
    fs::write(directory.path().join("secret"), &text).unwrap();
    fs::set_permissions(directory.path().join("secret"), Permissions::from_mode(0o600)).unwrap();
    if input.name == "--config" {
        fs::write(directory.path().join("outbox.toml"), &text).unwrap();
    }

    let mut outputs = Vec::new();
    for (name, value) in carriers(input, damage, &text) {
        let db = migrated("secrets");
        let mut env = BTreeMap::from([("HOME".to_owned(), directory.path().display().to_string())]);
        if input.name != "database.url" {
            env.insert(variable("database.url"), db.url.clone());
        }
        for pair in COMMON.split_whitespace().chain(input.others.split_whitespace()) {
            let (name, value) = pair.split_once('=').unwrap();
            env.insert(variable(name), world.fill(value));
        }
        env.insert(name, value);
        let env: Vec<_> = env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();

        let mut run = |command: &str| {
            let done = relay(directory.path(), &command.split(' ').collect::<Vec<_>>(), &env, "");
            outputs.push((command.to_owned(), format!("{}{}", done.stdout, done.stderr)));
            done
        };
        let checked = run("check --show");
        assert!(damage != Damage::None || checked.code == Some(0), "{input:?} is invalid as it is: {checked:?}");
        if checked.code == Some(0) {
            if input.name.starts_with("consumer.") {
                run("migrate up");
            }
            for command in ["check --connect", "provision", "status"] {
                run(command);
            }
            outputs.extend(outputs_of_relay(directory.path(), &env, &db));
        }
    }
    outputs
}

/// Runs a relay until it is ready or has logged an error.
fn outputs_of_relay(directory: &Path, env: &[(&str, &str)], db: &TestDb) -> Vec<(String, String)> {
    db.psql("SELECT outbox.enqueue('order', '1', 'placed', '{}')").unwrap();
    let running = Running::start_with_lease(directory, env, "3s");

    let mut log = Vec::new();
    let mut address = None;
    while address.is_none() {
        // The log ends if the relay refuses to start.
        let Ok(line) = running.stderr.recv_timeout(guard()) else { return vec![("log".to_owned(), log.join("\n"))] };
        address = line.parse::<Value>().unwrap_or_default()["admin"].as_str().map(str::to_owned);
        log.push(line);
    }

    let address = address.unwrap();
    let is_token_planted = env.iter().any(|(name, _)| name.starts_with("OUTBOX__ADMIN__") && name.contains("TOKEN"));
    let token = if is_token_planted { TOKEN } else { crate::cli::running::TOKEN };
    let get = |path: &str| {
        let head = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n");
        exchange(&address, &format!("{head}Connection: close\r\n\r\n"), b"")
    };
    block_until("the relay is ready or has failed", || {
        log.extend(running.stderr.try_iter());
        let is_failure = |line: &String| line.contains(r#""level":"WARN""#) || line.contains(r#""level":"ERROR""#);
        log.iter().any(is_failure) || get("/readyz").starts_with("HTTP/1.1 200")
    });

    // The next renewal stores the error.
    let now = db.psql("SELECT now()").unwrap();
    block_until_rows(&db.url, &format!("SELECT count(*) FROM outbox.relays WHERE renewed_at < '{now}'"), "0");

    let paths = ["/readyz", "/livez", "/metrics", "/api/v1/status", "/ui/"];
    let mut outputs: Vec<_> = paths.iter().map(|path| ((*path).to_owned(), get(path))).collect();
    outputs.push(("tables".to_owned(), db.psql("SELECT schema_to_xml('outbox', false, false, '')").unwrap()));
    log.extend(running.stderr.try_iter());
    outputs.push(("log".to_owned(), log.join("\n")));
    outputs
}

/// Returns what is wrong with the outputs for one damaged input.
fn faults(world: &World, input: &Input, damage: Damage) -> Vec<String> {
    let outputs = outputs(world, input, damage);
    let case = format!("{} with {damage:?} ({})", input.name, input.others);

    let mut faults = Vec::new();
    for (place, output) in &outputs {
        if let Some(line) = output.lines().find(|line| world.search.finds(line)) {
            faults.push(format!("{case}: {place} shows the secret: {line:.300}"));
        }
    }

    // This also proves that the case gets as far as parsing the key.
    let names_cause = outputs.iter().any(|(_, output)| output.contains("line breaks are escaped"));
    if input.is_key && damage == Damage::EscapedLineBreaks && !names_cause {
        faults.push(format!("{case}: no output names the cause"));
    }
    faults
}

#[test]
fn damaged_secrets_reach_no_output() {
    let world = &World::new();
    let inputs: Vec<_> = inputs().into_iter().filter(|input| input.is_key || tier::is_full()).collect();

    // Cases spend most of their time waiting for a renewal.
    let faults: Vec<String> = thread::scope(|scope| {
        let inputs = &inputs;
        let start =
            |damage| scope.spawn(move || inputs.iter().flat_map(|input| faults(world, input, damage)).collect());
        let threads = DAMAGES.map(start);
        threads.into_iter().flat_map(|thread| -> Vec<String> { thread.join().unwrap() }).collect()
    });

    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Another test checks that the reference lists every key.
#[test]
fn table_has_every_secret_and_file_of_the_reference() {
    let page =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md")).unwrap();

    let mut section = "";
    let mut expected = BTreeSet::new();
    for line in page.lines() {
        let quoted: Vec<&str> = line.split('`').skip(1).step_by(2).map(|word| word.trim_matches(['[', ']'])).collect();
        let kind = line.split(" | ").nth(1).unwrap_or_default();

        if line.starts_with("## `") {
            section = quoted[0];
        } else if kind == "path" || kind.ends_with(", secret") || kind.ends_with(", hidden") {
            expected.insert(format!("{section}.{}", quoted[0]));
        } else if line.starts_with("As in [") {
            let shared: Vec<_> =
                quoted[1..].iter().filter(|name| expected.contains(&format!("{}.{name}", quoted[0]))).collect();
            expected.extend(shared.iter().map(|name| format!("{section}.{name}")));
        }
    }

    assert!(expected.contains("route.sns.session_token") && expected.contains("route.kafka.key_file"), "{expected:?}");
    let covered: BTreeSet<String> = inputs().into_iter().map(|input| input.name).collect();
    assert_eq!(expected.difference(&covered).collect::<Vec<_>>(), [""; 0]);
}
