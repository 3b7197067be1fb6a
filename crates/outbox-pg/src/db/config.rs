//! PostgreSQL connection settings.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use outbox_core::{ConfigError, Routes, SecretSource, StoreError};
use sqlx::postgres::{PgConnectOptions, PgConnection, PgPool, PgPoolOptions};

use crate::SchemaName;
use crate::db::connect::Connector;
use crate::db::connect::options::connection_string;
use crate::db::password::PasswordSource;
use crate::db::session::{PER_ROUTE, SHARED};

/// The valid range of [`PgConfig::max_connections`]. One route needs three (see [`min_connections`]). More than 100
/// would not help a relay, and would only take connection slots from other clients.
const MAX_CONNECTIONS_RANGE: RangeInclusive<u32> = 3..=100;

/// PostgreSQL connection settings.
///
/// # Encryption
/// The certificate and the host name are verified whenever the server is not on this machine: `sslmode` `allow`,
/// `prefer` (the default) and `require` count as `verify-full` there. `sslmode=disable` in the URL turns encryption
/// off. `verify-ca` leaves out the host name, and connects only if `SSL_CERT_FILE` has replaced the system trust store
/// with the CA file. Unix sockets never use TLS.
#[derive(Clone, Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct PgConfig {
    /// A libpq connection string: `postgres://user:password@host1:port,host2:port/database?sslmode=…` or
    /// `host=… user=…`. Of several hosts, the first writable one is used. Missing parts come from the `PG…` variables
    /// and the password file. Hidden in `Debug` and in errors. No default.
    pub url: String,
    /// Replaces `url`, and is called on every connect so that credentials can be rotated. Default `None`.
    #[serde(skip)]
    pub url_source: Option<SecretSource>,
    /// Replaces `listen_url`, and is called on every connect so that credentials can be rotated. Default `None`.
    #[serde(skip)]
    pub listen_url_source: Option<SecretSource>,
    /// Supplies the password for every connection string that contains none, including `listen_url` and capture's. It
    /// takes precedence over `PGPASSWORD` and the password file. Default `None`.
    #[serde(skip)]
    pub password_source: Option<PasswordSource>,
    /// A direct connection to the same database for the [`Doorbell`](crate::Doorbell) and crash detection. Set it when
    /// `url` points to a pooler in transaction mode. Redacted like `url`. Default: `url`.
    pub listen_url: Option<String>,
    /// Replaces the database name in every connection string. Default `None`.
    #[serde(skip)]
    pub dbname: Option<String>,
    /// The schema of the outbox's tables. Default `outbox`.
    pub schema: SchemaName,
    /// Maximum connections per process, 3 to 100. The minimum is three per route, plus one if some events may match no
    /// route. A low value makes reads, deletes and retries contend. Default `None`: the minimum plus two.
    pub max_connections: Option<u32>,
    /// PEM file of trusted CA certificates. Also enables verification for loopback hosts. The replication connection
    /// trusts only this file; sqlx adds it to the system's CA certificates. Default: the system's CA certificates.
    pub ca_file: Option<PathBuf>,
    /// The options of the pool that [`from_pool`](Self::from_pool) was given, for the sake of their hooks.
    #[serde(skip)]
    pub(crate) pool_options: Option<Arc<PgPoolOptions>>,
}

impl PgConfig {
    /// Creates a default configuration for a connection string.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), ..Self::default() }
    }

    /// Uses the server and login of the application's pool. The relay still opens its own connections, under the
    /// [encryption](Self#encryption) rules above.
    ///
    /// A consumer's handlers also get the pool's hooks, so a `search_path` that `after_connect` sets applies to them.
    #[must_use]
    pub fn from_pool(pool: &PgPool) -> Self {
        let pool_options = Some(Arc::new(pool.options().clone()));
        Self { pool_options, ..Self::from_options(&pool.connect_options()) }
    }

    /// Like [`from_pool`](Self::from_pool), for the connect options of a pool, which have no hooks.
    #[must_use]
    pub fn from_options(options: &PgConnectOptions) -> Self {
        Self::new(connection_string(options))
    }

    /// Sets the schema of the outbox's tables.
    #[must_use]
    pub fn with_schema(mut self, schema: SchemaName) -> Self {
        self.schema = schema;
        self
    }

    /// Connects to another database on the same server.
    #[must_use]
    pub fn with_dbname(mut self, dbname: impl Into<String>) -> Self {
        self.dbname = Some(dbname.into());
        self
    }

    /// Obtains the connection string from `source` on every connect.
    #[must_use]
    pub fn with_url_source(mut self, source: SecretSource) -> Self {
        self.url_source = Some(source);
        self
    }

    /// Obtains short-lived passwords from `source`.
    #[must_use]
    pub fn with_password_source(mut self, source: PasswordSource) -> Self {
        self.password_source = Some(source);
        self
    }

    /// Sets the direct connection for the doorbell and crash detection.
    #[must_use]
    pub fn with_listen_url(mut self, url: impl Into<String>) -> Self {
        self.listen_url = Some(url.into());
        self
    }

    /// Sets the maximum connections per process, 3 to 100.
    #[must_use]
    pub const fn with_max_connections(mut self, max_connections: u32) -> Self {
        self.max_connections = Some(max_connections);
        self
    }

    /// Sets the trusted CA certificates.
    #[must_use]
    pub fn with_ca_file(mut self, ca_file: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(ca_file.into());
        self
    }

    /// Checks that [`max_connections`](Self::max_connections) is enough for these routes.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] stating the required number.
    pub fn check_routes(&self, routes: &Routes) -> Result<(), ConfigError> {
        let Some(connections) = self.max_connections else { return Ok(()) };
        let minimum = min_connections(routes);
        if connections >= minimum {
            return Ok(());
        }

        let count = routes.len();
        let plural = if count == 1 { "route" } else { "routes" };
        let unrouted = if routes.match_all() { "" } else { ", one for unrouted events" };
        let problem =
            format!("must be at least {minimum} for {count} {plural} (three for each{unrouted}), got {connections}");
        Err(ConfigError::new("max_connections", problem))
    }

    /// Validates the configuration and returns the driver's options for the first host. Does not connect.
    ///
    /// Never log the result: its `Debug` output includes the password. [`password_source`](Self::password_source) is
    /// not called; only [`connect`](Self::connect) uses it.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the invalid field.
    pub fn connect_options(&self) -> Result<PgConnectOptions, ConfigError> {
        self.check_max_connections_range()?;
        first_host("url", &self.connector())
    }

    fn check_max_connections_range(&self) -> Result<(), ConfigError> {
        let Some(connections) = self.max_connections else { return Ok(()) };
        if MAX_CONNECTIONS_RANGE.contains(&connections) {
            return Ok(());
        }

        let (min, max) = MAX_CONNECTIONS_RANGE.into_inner();
        Err(ConfigError::new("max_connections", format!("must be {min} to {max}, got {connections}")))
    }

    /// Like [`connect_options`](Self::connect_options), for the listening connection.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] that names the invalid field.
    pub fn listen_options(&self) -> Result<PgConnectOptions, ConfigError> {
        let is_set = self.listen_url.is_some() || self.listen_url_source.is_some();
        let field = if is_set { "listen_url" } else { "url" };
        first_host(field, &self.listen_connector())
    }

    /// Opens a connection to the first usable host. Cancel safe.
    ///
    /// # Errors
    /// Reports why each host failed, without the password.
    pub async fn connect(&self) -> Result<PgConnection, StoreError> {
        self.connector().connect().await
    }

    /// Whether both configurations log in to the same database in the same way.
    pub(crate) fn connects_like(&self, other: &Self) -> bool {
        let has_same_password = match (&self.password_source, &other.password_source) {
            (Some(own), Some(other)) => own.is_clone_of(other),
            (None, None) => true,
            _ => false,
        };

        has_same_password
            && self.url == other.url
            && self.url_source == other.url_source
            && self.dbname == other.dbname
            && self.listen_url == other.listen_url
            && self.listen_url_source == other.listen_url_source
            && self.ca_file == other.ca_file
    }

    /// Returns a connector for `url`, or for `url_source` if that is set.
    pub(crate) fn connector(&self) -> Connector {
        self.connector_to(self.url_source.clone().unwrap_or_else(|| fixed_source(self.url.clone())))
    }

    /// Like [`connector`](Self::connector), but first checks the connection string and `max_connections`.
    pub(crate) fn validated_connector(&self) -> Result<Connector, ConfigError> {
        self.connect_options()?;
        Ok(self.connector())
    }

    /// Returns a connector for another connection string, with this configuration's CA file and password source.
    pub(crate) fn connector_to(&self, url: SecretSource) -> Connector {
        Connector::new(url, self.ca_file.clone(), self.password_source.clone(), self.dbname.clone())
    }

    /// Returns a connector for sessions that must bypass a pooler. Without a `listen_url`, it uses `url`.
    pub(crate) fn listen_connector(&self) -> Connector {
        match (&self.listen_url_source, &self.listen_url) {
            (Some(source), _) => self.connector_to(source.clone()),
            (None, Some(url)) => self.connector_to(fixed_source(url.clone())),
            (None, None) => self.connector(),
        }
    }

    /// Like [`listen_connector`](Self::listen_connector), but first checks the connection string.
    pub(crate) fn validated_listen_connector(&self) -> Result<Connector, ConfigError> {
        self.listen_options()?;
        Ok(self.listen_connector())
    }
}

/// Omits the URLs, which can contain a password.
impl fmt::Debug for PgConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PgConfig")
            .field("schema", &self.schema)
            .field("max_connections", &self.max_connections)
            .field("ca_file", &self.ca_file)
            .finish_non_exhaustive()
    }
}

/// The fewest connections that isolate these routes from each other.
///
/// Each route needs one for its lease, and two so that reads and deletes do not block each other. The reader of
/// unrouted events needs one more, unless the routes match every event.
pub(crate) fn min_connections(routes: &Routes) -> u32 {
    let for_routes = u32::try_from(routes.len()).unwrap_or(u32::MAX).saturating_mul(PER_ROUTE);
    let for_unrouted = u32::from(!routes.match_all());
    for_routes.saturating_add(for_unrouted)
}

/// The default for [`PgConfig::max_connections`]: the minimum plus two that all routes share, so 5 for one route.
pub(crate) fn default_connections(routes: &Routes) -> u32 {
    min_connections(routes).saturating_add(SHARED)
}

/// Returns a source that always gives this connection string.
fn fixed_source(url: String) -> SecretSource {
    SecretSource::new(move || url.clone())
}

/// Returns the options of the connector's first host. An error blames the setting `field`.
fn first_host(field: &'static str, connector: &Connector) -> Result<PgConnectOptions, ConfigError> {
    let mut target = connector.target().map_err(|problem| ConfigError::new(field, problem))?;

    // A valid target has at least one host.
    Ok(target.hosts.swap_remove(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_hosts_default_to_verified_tls() {
        let check = |url: &str, ca_file: Option<&str>, expected: &str| {
            let mut config = PgConfig::new(url);
            config.ca_file = ca_file.map(PathBuf::from);
            let options = config.connect_options().unwrap();
            assert_eq!(format!("{:?}", options.get_ssl_mode()), expected, "{url}");
        };
        check("postgres://u@localhost/a", None, "Prefer");
        check("postgres://u@127.0.0.1:1/a", None, "Prefer");
        check("postgres://u@[::1]/a", None, "Prefer");
        check("postgres://u@localhost/a?host=/run/postgresql", None, "Disable");
        check("postgres://u@localhost/a", Some("ca.pem"), "VerifyFull");
        check("postgres://u@db.example/a", None, "VerifyFull");
        check("postgres://u@db.example/a?sslmode=require", None, "VerifyFull");
        check("postgres://u@db.example/a?sslmode=verify-ca", None, "VerifyCa");
        check("postgres://u@db.example/a?sslmode=disable", None, "Disable");
    }

    #[test]
    fn debug_output_and_errors_omit_the_password() {
        let config = PgConfig::new("postgres://u:hunter2@h/a");
        assert!(!format!("{config:?}").contains("hunter2"));
        for url in
            ["postgres://u:hunter2@h:port/a", "mysql://u:hunter2@h/a", "hunter2", "postgres://u:hunter2@h/a?sslmode=x"]
        {
            let error = PgConfig::new(url).connect_options().unwrap_err();
            assert_eq!(error.field, "url");
            assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
        }
        let error = PgConfig::new("postgres://h/a").with_max_connections(2).connect_options().unwrap_err();
        assert_eq!(error.to_string(), "max_connections: must be 3 to 100, got 2");
    }

    #[test]
    fn unknown_parameter_error_omits_its_value() {
        let problem = |query: &str| {
            let error = PgConfig::new(format!("postgres://u:geheim@h/a?{query}")).connect_options().unwrap_err();
            assert!(!format!("{error} {error:?}").contains("geheim"), "{error}");
            error.to_string()
        };
        assert!(problem("pasword=geheim").starts_with("url: unknown parameter `pasword`; did you mean `password`?"));
        assert!(problem("sslmode=disable&ssl=geheim").contains("`ssl`"));
        // These names could be fragments of a password with unescaped special characters, so they are not shown.
        assert!(problem("geheim").contains("`…`") && problem("geheim@h=1").contains("`…`"));
        let bare = PgConfig::new("postgres://u:a?geheim=b@h/a").connect_options().unwrap_err();
        assert!(bare.problem.contains("`…`") && !bare.problem.contains("geheim"), "{bare}");
        for valid in ["", "sslmode=disable&host=/run", "options[search_path]=x&options=-c%20a=b", "user=a&password=b&"]
        {
            PgConfig::new(format!("postgres://h/a?{valid}")).connect_options().unwrap();
        }
        let stray = PgConfig::new("postgres://u:geheim%zz@h/a").connect_options().unwrap_err();
        assert!(stray.problem.starts_with("has a `%`") && !stray.problem.contains("geheim"), "{stray}");
        for url in ["postgres://u:geheim%zz@h/a", "postgres://h/a?pasword=geheim"] {
            let error = PgConfig::new("postgres://h/a").with_listen_url(url).listen_options().unwrap_err();
            assert!(error.field == "listen_url" && !error.problem.contains("geheim"), "{error}");
        }
    }

    #[test]
    fn required_number_of_connections_grows_with_the_number_of_routes() {
        let filter = |name: &str| outbox_core::Filter::default().aggregate_types([name]).unwrap();
        let one = Routes::everything("a");
        let some = Routes::new([("a", filter("x")), ("b", filter("y"))]).unwrap();
        let all = Routes::new([("a", filter("x")), ("b", outbox_core::Filter::default())]).unwrap();
        let counts = [&one, &all, &some].map(|routes| (min_connections(routes), default_connections(routes)));
        assert_eq!(counts, [(3, 5), (6, 8), (7, 9)]);
        let config = PgConfig::new("postgres://h/a");
        config.check_routes(&some).unwrap();
        config.clone().with_max_connections(3).check_routes(&one).unwrap();
        config.clone().with_max_connections(7).check_routes(&some).unwrap();
        let error = config.with_max_connections(6).check_routes(&some).unwrap_err();
        let expected = "must be at least 7 for 2 routes (three for each, one for unrouted events), got 6";
        assert_eq!((&*error.field, error.problem.as_str()), ("max_connections", expected));
    }
}
