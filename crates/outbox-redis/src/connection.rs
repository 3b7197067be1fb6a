//! Parses server URLs and opens authenticated connections.
//!
//! This module opens the socket itself, because the client library's TLS uses the default rustls provider, which panics
//! if the application is built with two cryptography providers.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::wire::percent_decode;
use outbox_core::{ConfigError, ErrorKind, PublishError, units};
use outbox_tls::Files;
use outbox_tls::rustls::pki_types::ServerName;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, RedisConnectionInfo, RedisError, RedisResult};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use crate::error::general_error;

const DEFAULT_PORT: u16 = 6379;

const DEFAULT_USER: &[u8] = b"default";

const MALFORMED_URL: &str = "must be redis://[user:password@]host[:port][/database], or rediss:// for TLS; \
                             percent-encode `/`, `?` and `#` in the password";

/// A validated server address with its credentials and TLS files.
#[derive(Clone)]
pub(crate) struct Endpoint {
    host: String,
    port: u16,
    database: u32,
    login: Login,
    /// `None` for a connection without TLS. With TLS, each of the files is optional.
    tls: Option<Files>,
}

impl Endpoint {
    /// Validates the connection settings without I/O. Errors never quote the URL.
    pub(crate) fn parse(
        url: &str,
        ca_file: Option<&Path>,
        cert_file: Option<&Path>,
        key_file: Option<&Path>,
    ) -> Result<Self, ConfigError> {
        let mut endpoint = Self::parse_url(url).map_err(|problem| ConfigError::new("url", problem))?;

        let identity = match (cert_file, key_file) {
            (Some(cert), Some(key)) => Some((cert.to_path_buf(), key.to_path_buf())),
            (None, None) => None,
            _ => return Err(ConfigError::new("cert_file", "must be set together with key_file")),
        };

        if let Some(files) = &mut endpoint.tls {
            files.ca = ca_file.map(Path::to_path_buf);
            files.identity = identity;
        } else if ca_file.is_some() || identity.is_some() {
            return Err(ConfigError::new("url", "must be rediss:// when ca_file or cert_file is set"));
        }
        Ok(endpoint)
    }

    /// Returns the endpoint that a URL describes, without TLS files, or else the URL's problem.
    fn parse_url(url: &str) -> Result<Self, &'static str> {
        let url = redis::parse_redis_url(url).ok_or(MALFORMED_URL)?;
        let tls = match url.scheme() {
            "redis" | "valkey" => None,
            "rediss" | "valkeys" => Some(Files::default()),
            _ => return Err(MALFORMED_URL),
        };

        let host = url.host_str().filter(|host| !host.is_empty()).ok_or(MALFORMED_URL)?;
        if url.query().is_some() || url.fragment().is_some() {
            return Err("must not have a query or fragment; percent-encode `?` and `#` in the password");
        }

        let database = match url.path().trim_matches('/') {
            "" => 0,
            number => number.parse().map_err(|_| MALFORMED_URL)?,
        };

        Ok(Self {
            // A URL has brackets around an IPv6 address.
            host: host.trim_matches(['[', ']']).to_owned(),
            port: url.port().unwrap_or(DEFAULT_PORT),
            database,
            login: Login::from_url(url.username(), url.password()),
            tls,
        })
    }

    /// Returns the host, port and database.
    pub(crate) fn address(&self) -> String {
        format!("{}:{}/{}", self.host, self.port, self.database)
    }

    /// Connects, logs in and selects the database. Reloads the TLS files.
    ///
    /// Fails as `Misconfigured` if the server refuses the login or the database, and otherwise as `Unavailable`.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<Connection, PublishError> {
        // The future is large, so box it.
        if let Ok(opened) = tokio::time::timeout(timeout, Box::pin(self.connect_without_timeout())).await {
            return opened;
        }

        let hint = if self.tls.is_some() { "; check that the port accepts TLS" } else { "" };
        let detail = format!("cannot connect to Redis: no response within {}{hint}", units::format_duration(timeout));
        Err(PublishError::new(ErrorKind::Unavailable, detail))
    }

    async fn connect_without_timeout(&self) -> Result<Connection, PublishError> {
        let socket = self.connect_tcp().await.map_err(cannot_connect)?;
        let connection = match &self.tls {
            Some(files) => {
                let stream = self.start_tls(files.clone(), socket).await.map_err(cannot_connect)?;
                self.log_in(stream).await
            }
            None => self.log_in(socket).await,
        };
        connection.map_err(|error| self.login_error(&error))
    }

    /// Starts the protocol on an open stream, logs in and selects the database.
    async fn log_in(&self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> RedisResult<Connection> {
        let connection = Connection::start(stream).await?;

        match &self.login {
            Login::None => {}
            Login::UserAndPassword { user, password } => connection.auth(user, password).await?,
            Login::UserOrPassword(word) => log_in_with_word(&connection, word).await?,
        }

        if self.database != 0 {
            connection.query::<()>(redis::cmd("SELECT").arg(self.database)).await?;
        } else if matches!(self.login, Login::None) {
            // Nothing has been sent yet. A proxy can accept a connection that the server never sees, so wait for one
            // response.
            connection.ping().await?;
        }
        Ok(connection)
    }

    /// Classifies a failure of [`Self::log_in`].
    fn login_error(&self, error: &RedisError) -> PublishError {
        if !error.is_io_error() {
            return general_error(error);
        }

        // A server closes the connection without a reason if it disagrees about TLS.
        let hint = match &self.tls {
            None => "if the port uses TLS, use rediss://",
            Some(files) if files.identity.is_none() => "the server may require cert_file and key_file",
            Some(_) => "the server may not trust cert_file",
        };
        let detail = format!("the connection to Redis closed during login: {error}; {hint}");
        PublishError::new(ErrorKind::Unavailable, detail)
    }

    async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let socket = TcpStream::connect((self.host.as_str(), self.port)).await?;
        socket.set_nodelay(true)?;
        // Discard unsent data on close. Otherwise the kernel could deliver an abandoned command minutes later.
        socket.set_zero_linger()?;
        Ok(socket)
    }

    async fn start_tls(&self, files: Files, socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
        let config = tokio::task::spawn_blocking(move || files.load()).await??;
        TlsConnector::from(Arc::new(config)).connect(name, socket).await
    }
}

/// Omits the credentials.
impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("host", &self.host).field("port", &self.port).finish_non_exhaustive()
    }
}

#[derive(Clone)]
#[cfg_attr(test, derive(Debug, PartialEq))]
enum Login {
    None,
    UserAndPassword {
        user: Vec<u8>,
        password: Vec<u8>,
    },
    /// `redis://WORD@host`: the default user's password, as `valkey-cli` reads it, or a user who has none.
    UserOrPassword(Vec<u8>),
}

impl Login {
    /// Reads the percent-encoded user and password of a URL.
    fn from_url(user: &str, password: Option<&str>) -> Self {
        let user = percent_decode(user.as_bytes());
        let password = password.map(|password| percent_decode(password.as_bytes()));

        match password {
            None if user.is_empty() => Self::None,
            None => Self::UserOrPassword(user),
            Some(password) if user.is_empty() => Self::UserAndPassword { user: DEFAULT_USER.to_vec(), password },
            Some(password) => Self::UserAndPassword { user, password },
        }
    }
}

/// One RESP2 connection, which never reconnects. Dropping it closes the socket.
#[derive(Debug)]
pub(crate) struct Connection {
    client: MultiplexedConnection,
    driver: AbortOnDropHandle<()>,
}

impl Connection {
    async fn start(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> RedisResult<Self> {
        // Send nothing before the login, not even the library's name. The callers set their own timeouts.
        let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let (client, driver) = MultiplexedConnection::new_with_config(&settings, stream, config).await?;
        Ok(Self { client, driver: AbortOnDropHandle::new(tokio::spawn(driver)) })
    }

    /// Sends a command and waits for its response, without a timeout. Concurrent calls are pipelined.
    pub(crate) async fn query<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        command.query_async(&mut self.client.clone()).await
    }

    /// Whether the connection is known to be closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.driver.is_finished()
    }

    async fn ping(&self) -> RedisResult<()> {
        self.query(&redis::cmd("PING")).await
    }

    async fn auth(&self, user: &[u8], password: &[u8]) -> RedisResult<()> {
        self.query(redis::cmd("AUTH").arg(user).arg(password)).await
    }
}

/// Logs in with the one word of `redis://WORD@host`, which is either the default user's password or a user name.
async fn log_in_with_word(connection: &Connection, word: &[u8]) -> Result<(), RedisError> {
    // If the default user needs no password, any word would pass as one. The word must then be a user name.
    let needs_password = connection.ping().await.is_err_and(|error| error.code() == Some("NOAUTH"));
    if needs_password {
        // Try it as a password first. The server logs rejected user names, and would thus log a password.
        let as_password = connection.auth(DEFAULT_USER, word).await;
        if as_password.is_ok() {
            return Ok(());
        }
    }

    connection.auth(word, b"").await
}

fn cannot_connect(error: io::Error) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, "cannot connect to Redis").with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<Endpoint, ConfigError> {
        Endpoint::parse(url, None, None, None)
    }

    #[test]
    fn parses_address_login_and_database() {
        let endpoint = parse("rediss://relay:p%40ss@[::1]:7000/3").unwrap();
        assert_eq!((endpoint.host.as_str(), endpoint.port, endpoint.database), ("::1", 7000, 3));
        assert_eq!(endpoint.login, Login::UserAndPassword { user: b"relay".to_vec(), password: b"p@ss".to_vec() });
        assert!(endpoint.tls.is_some());

        let endpoint = parse("redis://:pass@localhost").unwrap();
        assert_eq!((endpoint.port, endpoint.database), (DEFAULT_PORT, 0));
        assert_eq!(endpoint.login, Login::UserAndPassword { user: b"default".to_vec(), password: b"pass".to_vec() });
    }

    #[test]
    fn rejects_invalid_urls_without_quoting_them() {
        for url in ["s3cret", "http://u:s3cret@a", "unix:///s3cret", "redis://a/s3cret", "rediss://a/#s3cret"] {
            let error = parse(url).unwrap_err();
            assert_eq!(error.field, "url");
            assert!(!error.problem.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn tls_files_require_a_tls_url() {
        let file = Some(Path::new("a.pem"));
        assert_eq!(Endpoint::parse("redis://a", file, None, None).unwrap_err().field, "url");
        assert_eq!(Endpoint::parse("rediss://a", None, file, None).unwrap_err().field, "cert_file");
    }
}
