//! Follows the manual's systemd steps below a temporary root, and starts the unit's command as systemd would.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outbox_testkit::services::nats::{Nats, Version};
use outbox_testkit::services::postgres::{Options, Postgres};
use outbox_testkit::services::process::{Guard, Identity, private_dir, unprivileged};
use outbox_testkit::services::require;
use tokio::task::block_in_place;

use crate::fixtures::deadline::until;
use crate::fixtures::pages::{below, page, shell};
use crate::fixtures::relay::{binary, exchange};

const PAGE: &str = "operations/deploying.md";
const UNIT: &str = "outbox-relay.service";

/// The database in the file that `init` writes.
const SAMPLE_DATABASE: &str = "postgres://localhost/app";

/// A machine with both servers, whose system directories are below `root`.
struct Host {
    guard: Guard,
    root: PathBuf,
    postgres: Postgres,
    nats: Nats,
}

impl Host {
    /// Installs the binary, and puts the unit in the administrator's directory.
    fn prepare() -> Self {
        let postgres = block_in_place(|| require("pg", Postgres::start(Options::default())));
        let nats = block_in_place(|| require("nats", Nats::start(Version::New)));
        let root = private_dir("outbox-unit").unwrap();
        let host = Self { guard: Guard::new(&root).unwrap(), root, postgres, nats };

        for dir in ["/admin", "/etc/systemd/system", "/usr/local/bin"] {
            fs::create_dir_all(host.path(dir)).unwrap();
        }
        fs::copy(binary(), host.path("/usr/local/bin/outbox-relay")).unwrap();
        let unit = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/systemd").join(UNIT);
        fs::copy(unit, host.path("/admin").join(UNIT)).unwrap();
        host
    }

    fn path(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }

    /// Runs the manual's commands, apart from those for systemd itself.
    fn run(&self, commands: &str) {
        let lines = commands.lines().filter(|line| !line.starts_with("sudo systemctl "));
        let commands = lines.collect::<Vec<_>>().join("\n").replace("sudo ", "").replace(" /etc/", " ../etc/");
        shell(&commands, &self.postgres, &self.path("/admin"), &[]);
    }

    fn edit(&self, file: &str, from: &str, to: &str) {
        let text = fs::read_to_string(self.path(file)).unwrap();
        assert!(text.contains(from), "{text}");
        fs::write(self.path(file), text.replace(from, to)).unwrap();
    }

    /// Follows the manual from `init` to the installed files.
    fn install(&self) {
        let page = page(PAGE);
        let [init, install] = below(&page, "## systemd", "sh");
        self.run(init);
        self.edit("/admin/outbox.toml", SAMPLE_DATABASE, &self.postgres.url());
        self.edit("/admin/outbox.toml", "nats://localhost:4222", &self.nats.url());
        self.run(install);
    }

    /// Returns the values of a key in the installed unit.
    fn settings(&self, key: &str) -> Vec<String> {
        let unit = fs::read_to_string(self.path("/etc/systemd/system").join(UNIT)).unwrap();
        unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('=')).map(str::to_owned).collect()
    }

    /// Copies the credentials as systemd.exec(5) describes, and returns their directory.
    fn load_credentials(&self) -> PathBuf {
        let dir = self.path("/run/credentials").join(UNIT);
        fs::create_dir_all(&dir).unwrap();
        for default in self.settings("SetCredential") {
            let (id, value) = default.split_once(':').unwrap();
            fs::write(dir.join(id), value).unwrap();
        }

        for credential in self.settings("LoadCredential") {
            let (id, source) = credential.split_once(':').unwrap();
            match fs::read(self.path(source)) {
                Ok(content) => fs::write(dir.join(id), content).unwrap(),
                Err(error) => assert!(dir.join(id).exists(), "systemd would not start without {source}: {error}"),
            }
        }
        dir
    }

    /// Checks that the installed files are private. Without root, the service runs as their owner, so deny that too.
    fn lock_originals(&self) {
        for entry in fs::read_dir(self.path("/etc/outbox-relay")).unwrap() {
            let file = entry.unwrap().path();
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0, "{}", file.display());
            fs::set_permissions(file, Permissions::from_mode(0o000)).unwrap();
        }
    }

    /// Returns `ExecStart=` for a user without privileges, with the environment and directory of a service.
    fn service_command(&self, credentials: &Path) -> Command {
        let [line] = self.settings("ExecStart").try_into().unwrap();
        let line = line.replace(" /", &format!(" {}/", self.root.display()));
        let line = line.replace("${CREDENTIALS_DIRECTORY}", credentials.to_str().unwrap());

        let mut words = line.split(' ');
        let mut command = Command::new(self.path(words.next().unwrap()));
        command.args(words).current_dir("/").env_clear().env("OUTBOX__ADMIN__LISTEN", "127.0.0.1:0");
        unprivileged(&mut command);
        command
    }

    /// Starts the service, waits until NATS has acknowledged an event, calls the API with the token, and stops the
    /// service.
    async fn assert_service_delivers(&mut self) {
        self.run("outbox-relay enqueue --aggregate-type order --aggregate-id 7 --event-type order.placed --payload {}");
        let count = |table: &str| self.postgres.psql(&format!("SELECT count(*) FROM outbox.{table}")).unwrap();
        assert_eq!(count("events").trim(), "1");

        let credentials = self.load_credentials();
        self.lock_originals();
        let log = self.path("/journal");
        let mut command = self.service_command(&credentials);
        let mut service = command.stdin(Stdio::null()).stderr(File::create(&log).unwrap()).spawn().unwrap();
        let journal = || fs::read_to_string(&log).unwrap();
        let process = Identity::of(service.id()).unwrap_or_else(|| panic!("the service exited: {}", journal()));
        self.guard.watch(&process).unwrap();

        until("the event is published", async || {
            assert_eq!(service.try_wait().unwrap(), None, "{}", journal());
            count("events").trim() == "0"
        })
        .await;
        assert_eq!(count("dead_letters").trim(), "0", "the event failed: {}", journal());

        let address = journal().split_once("admin=\"").unwrap().1.split('"').next().unwrap().to_owned();
        let token = fs::read_to_string(self.path("/admin/outbox.token")).unwrap();
        let headers = format!("Host: localhost\r\nAuthorization: Bearer {}\r\nConnection: close\r\n", token.trim());
        let response = exchange(address, format!("GET /api/v1/openapi.json HTTP/1.1\r\n{headers}\r\n")).await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");

        process.signal("TERM").unwrap();
        until("the service stops", async || service.try_wait().unwrap().is_some()).await;
        assert!(service.wait().unwrap().success(), "{}", journal());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unit_command_delivers_with_the_file_from_init() {
    let mut host = Host::prepare();
    host.install();

    host.assert_service_delivers().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unit_command_delivers_with_a_secret_file() {
    let mut host = Host::prepare();
    host.install();

    let page = page(PAGE);
    let [install] = below(&page, "### Secret files", "sh");
    fs::write(host.path("/admin/database_url"), host.postgres.url()).unwrap();
    host.run(install);

    let [table] = below(&page, "### Secret files", "toml");
    let url_file = table.trim_start_matches("[database]\n").replace("\"/", &format!("\"{}/", host.root.display()));
    host.edit("/etc/outbox-relay/outbox.toml", &format!("url = \"{}\"", host.postgres.url()), &url_file);

    host.assert_service_delivers().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unit_command_delivers_with_an_operator_login() {
    let mut host = Host::prepare();
    host.install();

    let page = page(PAGE);
    let [steps] = below(&page, "### Console and commands", "sh");
    fs::write(host.path("/admin/operator_url"), host.postgres.url()).unwrap();
    host.run(steps);

    host.assert_service_delivers().await;
}
