//! Launches a private Kubernetes API server and its etcd. There are no controllers or nodes, so no pod runs.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{HANG_GUARD, Server, Spec, free_port, is_listening, log_tail, run, wait_until};
use crate::{Result, ServiceError, install};

const SPEC: Spec = Spec {
    name: "kube-apiserver",
    dir_prefix: "outbox-kubernetes",
    rotate_log: false,
    retry_on: None,
    drop_signal: "KILL",
};

const API_SERVER_ARGUMENTS: [&str; 10] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=127.0.0.1",
    // The reconciler rejects a loopback address.
    "--endpoint-reconciler-type=none",
    "--service-cluster-ip-range=10.0.0.0/24",
    "--authorization-mode=RBAC",
    "--token-auth-file=tokens.csv",
    // The server generates a certificate and a key here. The key also signs the tokens of service accounts.
    "--cert-dir=.",
    "--service-account-key-file=apiserver.key",
    "--service-account-signing-key-file=apiserver.key",
    "--service-account-issuer=https://127.0.0.1",
];

/// An API server on a free loopback port. `Drop` kills it and etcd, and removes their directory.
#[derive(Debug)]
pub struct Kubernetes {
    helm: PathBuf,
    kubectl: PathBuf,
    server: Server,
}

impl Kubernetes {
    /// Downloads the programs that are missing, starts the servers and waits until the API is ready.
    ///
    /// # Errors
    /// Fails if a download fails or a server does not start. The message includes the end of its log.
    pub fn start(progress: &dyn Fn(&str)) -> Result<Self> {
        let [helm, kubectl] = install::kubernetes_tools(progress)?;
        let [api_server, etcd] = install::kubernetes_server(progress)?;
        let mut server = Server::new(&SPEC)?;
        let dir = server.dir().to_owned();
        let etcd_url = start_etcd(&mut server, &etcd)?;
        let port = free_port()?;
        write_credentials(&dir, port)?;
        let mut command = isolated(&api_server, &dir);
        command.args(API_SERVER_ARGUMENTS).args(["--etcd-servers", &etcd_url, "--secure-port", &port.to_string()]);
        let is_ready = |_| is_listening(port) && run(isolated(&kubectl, &dir).args(["get", "--raw=/readyz"])).is_ok();
        server.start(&mut command, is_ready)?;
        Ok(Self { helm, kubectl, server })
    }

    /// The working directory of the servers and clients, which callers may also use for their files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.server.dir()
    }

    /// A `helm` command for this server.
    #[must_use]
    pub fn helm(&self) -> Command {
        isolated(&self.helm, self.dir())
    }

    /// A `kubectl` command for this server.
    #[must_use]
    pub fn kubectl(&self) -> Command {
        isolated(&self.kubectl, self.dir())
    }
}

/// A command without the user's environment, which could select a real cluster.
fn isolated(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(dir).env_clear().env("HOME", dir).env("KUBECONFIG", dir.join("kubeconfig"));
    command
}

/// Returns the URL for clients.
fn start_etcd(server: &mut Server, program: &Path) -> Result<String> {
    let port = free_port()?;
    let url = format!("http://127.0.0.1:{port}");
    let peer_url = format!("http://127.0.0.1:{}", free_port()?);
    let mut command = isolated(program, server.dir());
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
    command.arg(format!("--initial-cluster=default={peer_url}"));
    let log = server.dir().join("etcd.log");
    server.spawn_sidecar(&mut command, &log)?;
    if wait_until(HANG_GUARD, || is_listening(port) || server.sidecar().is_none()) && is_listening(port) {
        return Ok(url);
    }
    Err(ServiceError::new(format!("etcd did not start: {}", log_tail(&log))))
}

/// Writes an administrator's token for the server and for the clients.
fn write_credentials(dir: &Path, port: u16) -> Result<()> {
    let token = format!("token-{:016x}", RandomState::new().hash_one(port));
    let kubeconfig = format!(
        "apiVersion: v1
kind: Config
current-context: test
contexts: [{{ name: test, context: {{ cluster: test, user: test }} }}]
clusters: [{{ name: test, cluster: {{ server: 'https://127.0.0.1:{port}', certificate-authority: apiserver.crt }} }}]
users: [{{ name: test, user: {{ token: {token} }} }}]
"
    );
    fs::write(dir.join("tokens.csv"), format!("{token},test,test,system:masters\n"))
        .and_then(|()| fs::write(dir.join("kubeconfig"), kubeconfig))
        .map_err(|error| ServiceError::with_context("can't write the API server's credentials", error))
}
