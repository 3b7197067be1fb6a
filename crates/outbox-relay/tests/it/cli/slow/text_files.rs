//! Every kind of text file gives the same result however Windows saves it, or a message that names the cause.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, mpsc};
use std::thread;

use outbox_fixtures::certificates::{Authority, Identity, Validity};
use outbox_fixtures::wait::block_until;
use outbox_tls::rustls::server::WebPkiClientVerifier;
use outbox_tls::rustls::{ServerConfig, ServerConnection, StreamOwned};
use tempfile::TempDir;

use crate::cli::binary::command;
use crate::cli::database::migrated;

type Encode = fn(&str) -> Vec<u8>;

const ENCODINGS: [(&str, Encode); 4] = [
    ("Windows line ends", |text| text.replace('\n', "\r\n").into()),
    ("UTF-8 with a mark", |text| as_on_windows(text).into()),
    ("UTF-16LE", |text| as_on_windows(text).encode_utf16().flat_map(u16::to_le_bytes).collect()),
    ("UTF-16BE", |text| as_on_windows(text).encode_utf16().flat_map(u16::to_be_bytes).collect()),
];

const EVENT: &str =
    "{\"aggregate_type\":\"order\",\"aggregate_id\":\"1\",\"event_type\":\"placed\",\"payload\":\"é\"}\n";

/// The seed is the example in the manual of NATS.
const NATS_CREDENTIALS: &str = "-----BEGIN NATS USER JWT-----\na.b.c\n------END NATS USER JWT------\n\n\
    -----BEGIN USER NKEY SEED-----\nSUACSSL3UAHUDXKFSNVUZRF5UHPMWZ6BFDTJ7M6USDXIEDNPPQYYYCU3VY\n\
    ------END USER NKEY SEED------\n";

/// What a mock reports once a client has trusted its certificate and presented its own.
const HANDSHAKE: &str = "handshake;";

fn as_on_windows(text: &str) -> String {
    format!("\u{feff}{}", text.replace('\n', "\r\n"))
}

fn directory_with(files: &[(&str, &str)], encode: Encode) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        fs::write(directory.path().join(name), encode(text)).unwrap();
    }
    directory
}

/// Runs a command with the file `stdin` as its input, and returns whether it succeeded and what it printed.
fn run(directory: &Path, arguments: &str, env: &[(&str, &str)]) -> (bool, String) {
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let stdin = File::open(directory.join("stdin")).unwrap();
    let output = command(directory, &arguments, env).stdin(stdin).output().unwrap();
    (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn commands_read_their_files_in_every_encoding() {
    let db = migrated("text_files");
    let config = "[database]\nurl_file = 'url'\n\n\
                  [[route]]\nbody = { data = '{payload}', note = '''ż\nb''' }\n[route.stdout]\n";
    let url = format!("{}\n", db.url);
    let files = [("outbox.toml", config), ("url", url.as_str()), ("stdin", EVENT), ("payload.json", "[\n\"ż\"]")];

    for (encoding, encode) in ENCODINGS {
        let directory = directory_with(&files, encode);
        let succeeds = |arguments: &str| {
            let (is_success, output) = run(directory.path(), arguments, &[]);
            assert!(is_success, "{encoding}: {arguments}: {output}");
            output
        };

        succeeds("enqueue --stdin");
        succeeds("enqueue --aggregate-type order --aggregate-id 1 --event-type paid --payload-file payload.json");
        let payloads = "SELECT string_agg(payload::text, ' ' ORDER BY id) = E'\"é\" [\\n\"ż\"]' FROM outbox.events";
        assert_eq!(db.psql(payloads).unwrap(), "t", "{encoding}");

        let published = succeeds("run --until-idle");
        assert_eq!(published.matches(r#""ż\nb""#).count(), 2, "{encoding}: {published}");

        succeeds("init --source nats --name billing");
        assert!(succeeds("check --show").contains("consumer[0].name = billing"), "{encoding}");
    }
}

#[test]
fn clients_log_in_with_files_that_windows_saved() {
    const TLS: &str = "ca_file = 'ca.pem'\ncert_file = 'cert.pem'\nkey_file = 'key.pem'";
    let db = migrated("text_files_clients");
    let authority = Authority::new();
    let (ca, identity) = (authority.pem(), authority.issue("127.0.0.1", Validity::Valid));
    let tls = server_config(&ca, &identity);

    let database = "[database]\nurl = 'postgres://app@{mock}/app?sslcert=cert.pem&sslkey=key.pem'\nca_file = 'ca.pem'\n\
                    password_command = ['/bin/cat', 'password']\n[[route]]\n[route.stdout]";
    let route = |table: &str| format!("[database]\nurl = '{}'\n[[route]]\n{table}\n{TLS}", db.url);
    let nats = |login: &str| route(&format!("[route.nats]\nurl = 'tls://{{mock}}'\n{login}"));
    let cases = [
        (Protocol::Postgres, database.to_owned(), "p\0\0\0\x0bs3cret\0"),
        (Protocol::Nats, nats("user = 'app'\npassword_file = 'password'"), r#""pass":"s3cret""#),
        (Protocol::Nats, nats("creds_file = 'nats.creds'"), r#""jwt":"a.b.c""#),
        (Protocol::Tls, route("[route.kafka]\nbrokers = '{mock}'\ntls = true"), HANDSHAKE),
        (Protocol::Tls, route("[route.rabbitmq]\nurl = 'amqps://{mock}'\nexchange = 'events'"), HANDSHAKE),
        (Protocol::Tls, route("[route.redis]\nurl = 'rediss://{mock}'"), HANDSHAKE),
        (Protocol::Tls, route("[route.webhook]\nurl = 'https://{mock}/'\nsigning = 'none'"), HANDSHAKE),
    ];

    for (protocol, config, expected) in cases {
        // The two with a mark that Windows writes by default. All four pass through the same function.
        for &(encoding, encode) in &ENCODINGS[1..3] {
            let (address, chunks) = serve(protocol, Arc::clone(&tls));
            let config = config.replace("{mock}", &address.to_string());
            let files = [
                ("outbox.toml", config.as_str()),
                ("ca.pem", ca.as_str()),
                ("cert.pem", identity.cert_pem.as_str()),
                ("key.pem", identity.key_pem.as_str()),
                ("password", "s3cret\n"),
                ("nats.creds", NATS_CREDENTIALS),
            ];
            let directory = directory_with(&files, encode);

            // The mock never finishes a login, so the check is ended early. Its findings show in the test's output.
            let mut check = command(directory.path(), &["check", "--connect"], &[]);
            let mut child = check.stdout(Stdio::inherit()).stderr(Stdio::inherit()).spawn().unwrap();
            let mut received = String::new();
            block_until(&format!("{encoding}: the mock gets {expected:?} with\n{config}"), || {
                received.extend(chunks.try_iter());
                received.contains(expected)
            });
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }
}

#[test]
fn unusable_encoding_is_named() {
    let db = migrated("text_files_unusable");
    let config = "[database]\nurl_file = 'url'\n[[route]]\n[route.stdout]\n";
    let files = [("outbox.toml", config), ("url", db.url.as_str()), ("stdin", EVENT), ("other", "a\n")];
    let windows_1252: &[u8] = b"\n\"caf\xe9\"\n";
    let marked: &[u8] = b"\xef\xbb\xbfa\n";
    let utf16: &[u8] = b"\xff\xfea\0\n\0";
    let enqueue = "enqueue --aggregate-type order --aggregate-id 1 --event-type paid --payload-file other";
    let wrong_line = "line 2 is not valid UTF-8 text; the encoding may be Windows-1252";
    let has_mark = "other: starts with a byte order mark";

    for (file, bytes, arguments, variable, cause) in [
        ("stdin", windows_1252, "enqueue --stdin", "UNUSED", wrong_line),
        ("other", windows_1252, enqueue, "UNUSED", wrong_line),
        ("other", windows_1252, "adopt orders --mapping other", "UNUSED", wrong_line),
        ("other", windows_1252, "check", "OUTBOX__ADMIN__TOKEN_FILE", wrong_line),
        ("url", windows_1252, "check", "UNUSED", wrong_line),
        ("outbox.toml", windows_1252, "check", "UNUSED", wrong_line),
        ("outbox.toml", windows_1252, "init --source nats --name billing", "UNUSED", wrong_line),
        ("other", marked, "check", "PGPASSFILE", has_mark),
        ("other", marked, "check", "SSL_CERT_FILE", has_mark),
        ("other", marked, "check", "AWS_SHARED_CREDENTIALS_FILE", has_mark),
        ("other", utf16, "check", "AWS_SHARED_CREDENTIALS_FILE", has_mark),
        ("other", marked, "check", "GOOGLE_APPLICATION_CREDENTIALS", has_mark),
    ] {
        let directory = directory_with(&files, |text| text.into());
        fs::write(directory.path().join(file), bytes).unwrap();

        let (_, output) = run(directory.path(), arguments, &[(variable, "other")]);
        assert!(output.contains(cause), "{arguments} with {variable}: {output}");
    }
}

/// What a mock does around its TLS handshake.
#[derive(Clone, Copy)]
enum Protocol {
    Tls,
    Postgres,
    Nats,
}

/// Presents `identity`, and requires a client certificate from `ca`.
fn server_config(ca: &str, identity: &Identity) -> Arc<ServerConfig> {
    let roots = outbox_tls::ca_certificates(Path::new("ca.pem"), ca.as_bytes()).unwrap();
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), outbox_tls::provider()).build().unwrap();
    let chain = outbox_tls::certificates(identity.cert_pem.as_bytes()).unwrap();
    let key = outbox_tls::private_key(identity.key_pem.as_bytes()).unwrap();

    let builder = ServerConfig::builder_with_provider(outbox_tls::provider()).with_safe_default_protocol_versions();
    let mut config = builder.unwrap().with_client_cert_verifier(verifier).with_single_cert(chain, key).unwrap();
    // Sending them would fail the handshake with a client that has already left.
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// Starts a mock on loopback, which reports [`HANDSHAKE`] and then all that a client sends.
fn serve(protocol: Protocol, tls: Arc<ServerConfig>) -> (SocketAddr, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, chunks) = mpsc::channel();

    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let (tls, sender) = (Arc::clone(&tls), sender.clone());
            thread::spawn(move || converse(socket, protocol, tls, &sender));
        }
    });
    (address, chunks)
}

fn converse(
    mut socket: TcpStream,
    protocol: Protocol,
    tls: Arc<ServerConfig>,
    sender: &mpsc::Sender<String>,
) -> io::Result<()> {
    match protocol {
        Protocol::Tls => {}
        Protocol::Postgres => {
            socket.read_exact(&mut [0; 8])?;
            socket.write_all(b"S")?;
        }
        Protocol::Nats => socket.write_all(b"INFO {\"nonce\": \"n\", \"tls_required\": true}\r\n")?,
    }

    let mut connection = ServerConnection::new(tls).map_err(io::Error::other)?;
    while connection.is_handshaking() {
        connection.complete_io(&mut socket)?;
    }
    let _ = sender.send(HANDSHAKE.to_owned());

    let mut stream = StreamOwned::new(connection, socket);
    if matches!(protocol, Protocol::Postgres) {
        // Ask for the password in clear text.
        stream.write_all(b"R\0\0\0\x08\0\0\0\x03")?;
    }

    let mut buffer = [0; 4096];
    loop {
        let length = stream.read(&mut buffer)?;
        if length == 0 || sender.send(String::from_utf8_lossy(&buffer[..length]).into_owned()).is_err() {
            return Ok(());
        }
    }
}
