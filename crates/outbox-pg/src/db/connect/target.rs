//! Validates a connection string in the format of libpq, PostgreSQL's C client, and translates it into options for the
//! driver, sqlx.
//!
//! The driver connects to only one host, so the result has one set of options for each host. `support` lists the
//! parameters that are accepted.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use outbox_core::Redactor;
use outbox_core::wire::percent_encode;
use sqlx::ConnectOptions as _;
use sqlx::postgres::{PgConnectOptions, PgSslMode};

use super::conninfo::{self, MALFORMED, Parameters};
use super::support::{self, SSL_MODE, SSL_ROOT};
use crate::db::pem::with_decoded_files;

/// Shown in `pg_stat_activity` unless the connection string sets a name.
pub(super) const APPLICATION_NAME: &str = "outbox-relay";

/// A validated connection string. It has no `Debug`, because the driver's options print the password.
pub(crate) struct Target {
    /// The driver options of each host. There is always at least one.
    pub(crate) hosts: Vec<PgConnectOptions>,
    pub(super) connect_timeout: Option<Duration>,
    /// Whether to skip replicas and read-only servers.
    pub(super) needs_writable: bool,
    /// Whether the connection string itself contains a password.
    pub(super) has_password: bool,
    pub(super) redactor: Redactor,
}

impl Target {
    /// Parses and validates a connection string. Errors name parameters but never quote their values.
    pub(crate) fn parse(text: &str, ca_file: Option<&Path>) -> Result<Self, String> {
        let parameters = conninfo::parse(text)?;
        check_separators(&parameters)?;
        support::check(&parameters, text)?;

        let hosts = hosts(&parameters, ca_file)?;
        let connect_timeout = connect_timeout(&parameters)?;

        // Several hosts are a primary and its replicas, and the outbox needs the primary.
        let wants_primary =
            matches!(last_value(&parameters, &["target_session_attrs"]), Some("read-write" | "primary"));
        let needs_writable = hosts.len() > 1 || wants_primary;

        let password = last_value(&parameters, &["password"]);
        let mut redactor = Redactor::default();
        redactor.add(password.unwrap_or_default());

        Ok(Self { hosts, connect_timeout, needs_writable, has_password: password.is_some(), redactor })
    }
}

/// Rejects a host, user or database name that contains another parameter.
///
/// After a wrong separator or an empty value, `password=…` is parsed as part of such a name. Connection errors would
/// quote the name and reveal the password.
fn check_separators(parameters: &Parameters) -> Result<(), String> {
    for (name, value) in parameters {
        let contains_parameter = match name.as_str() {
            "host" | "hostaddr" => value.contains('='),
            "user" | "dbname" => outbox_core::unstable::runs_into_option(value),
            _ => false,
        };

        if contains_parameter {
            return Err(format!(
                "`{name}` contains another parameter; separate parameters with spaces, or with `&` in a URL"
            ));
        }
    }
    Ok(())
}

/// Returns the driver options of each host.
fn hosts(parameters: &Parameters, ca_file: Option<&Path>) -> Result<Vec<PgConnectOptions>, String> {
    // Unlike in libpq, `host` and `hostaddr` are two spellings of one parameter.
    let names = comma_separated(parameters, &["host", "hostaddr"]);
    let ports = comma_separated(parameters, &["port"]);
    if ports.len() != 1 && ports.len() != names.len() {
        return Err(format!("lists {} hosts but {} ports", names.len(), ports.len()));
    }

    // A single port applies to every host.
    let mut hosts = Vec::new();
    for (host, port) in names.iter().zip(ports.iter().cycle()) {
        let options = host_options(host, port, parameters)?;
        hosts.push(with_decoded_files(with_tls(options, parameters, ca_file)?));
    }
    Ok(hosts)
}

/// Returns the driver options of one host, apart from TLS.
fn host_options(host: &str, port: &str, parameters: &Parameters) -> Result<PgConnectOptions, &'static str> {
    // Parsing a URL is the only way to make sqlx look up this host in the password file.
    let mut options: PgConnectOptions = driver_url(host, port, parameters).parse().map_err(|_| MALFORMED)?;

    if options.get_application_name().is_none() {
        let name = last_value(parameters, &["fallback_application_name"]).unwrap_or(APPLICATION_NAME);
        options = options.application_name(name);
    }

    // Omit `extra_float_digits`, which poolers reject as a startup parameter. Reads set it in `read_begin.sql` instead.
    Ok(options.extra_float_digits(None).disable_statement_logging())
}

/// Returns a URL whose query has one host, its port, and the parameters that sqlx implements.
fn driver_url(host: &str, port: &str, parameters: &Parameters) -> String {
    // `localhost` is only a placeholder, which the `host` parameter replaces. Without a host it must be left out, so
    // that sqlx uses its default.
    let authority = if host.is_empty() { "" } else { "localhost" };

    let mut url = format!("postgres://{authority}?");
    push_query_pair(&mut url, "host", host);
    push_query_pair(&mut url, "port", port);
    for (name, value) in parameters {
        if support::is_passed_to_driver(name) {
            push_query_pair(&mut url, name, value);
        }
    }
    url
}

/// Returns `connect_timeout`, unless it is missing, zero or negative.
fn connect_timeout(parameters: &Parameters) -> Result<Option<Duration>, &'static str> {
    let Some(text) = last_value(parameters, &["connect_timeout"]) else { return Ok(None) };
    let seconds: i32 = text.trim().parse().map_err(|_| "`connect_timeout` must be a whole number of seconds")?;

    match u64::try_from(seconds) {
        Ok(0) | Err(_) => Ok(None),
        Ok(seconds) => Ok(Some(Duration::from_secs(seconds))),
    }
}

/// Sets the TLS mode and the trusted CA certificates. `ca_file` takes precedence over `sslrootcert`.
fn with_tls(
    options: PgConnectOptions,
    parameters: &Parameters,
    ca_file: Option<&Path>,
) -> Result<PgConnectOptions, &'static str> {
    let mode = ssl_mode(&options, parameters, ca_file)?;
    let options = options.ssl_mode(mode);

    if let Some(file) = ca_file {
        return Ok(options.ssl_root_cert(file));
    }
    Ok(match last_value(parameters, SSL_ROOT) {
        None | Some("system") => options,
        Some(pem) if pem.contains("-----BEGIN CERTIFICATE-----") => options.ssl_root_cert_from_pem(pem.into()),
        Some(file) => options.ssl_root_cert(file),
    })
}

/// Chooses the TLS mode. Unlike in libpq, `allow`, `prefer` and `require` become `verify-full` for a remote host, and
/// with `ca_file` or `sslrootcert=system`. `PGSSLMODE` is ignored, so it cannot disable verification.
fn ssl_mode(
    options: &PgConnectOptions,
    parameters: &Parameters,
    ca_file: Option<&Path>,
) -> Result<PgSslMode, &'static str> {
    let requires_ssl = matches!(last_value(parameters, &["ssl", "requiressl"]), Some("true" | "1"));
    let default = if requires_ssl { "require" } else { "prefer" };
    let requested: PgSslMode = last_value(parameters, SSL_MODE)
        .unwrap_or(default)
        .parse()
        .map_err(|_| "`sslmode` must be disable, allow, prefer, require, verify-ca or verify-full")?;

    let root = last_value(parameters, SSL_ROOT);
    let uses_system_roots = root == Some("system");
    if uses_system_roots && matches!(requested, PgSslMode::Disable | PgSslMode::VerifyCa) {
        return Err("`sslrootcert=system` requires `sslmode=verify-full`");
    }

    // The server never offers TLS on a Unix socket, so libpq ignores the mode there.
    let host = options.get_host();
    let is_socket = options.get_socket().is_some() || host.starts_with('/');
    if is_socket {
        return Ok(PgSslMode::Disable);
    }

    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let must_verify = !is_local || ca_file.is_some() || uses_system_roots;
    Ok(match requested {
        PgSslMode::Allow | PgSslMode::Prefer | PgSslMode::Require if must_verify => PgSslMode::VerifyFull,
        // As in libpq, `require` verifies the certificate if `sslrootcert` is given.
        PgSslMode::Require if root.is_some() => PgSslMode::VerifyCa,
        mode => mode,
    })
}

/// The last value given under any of these names. As in libpq, an empty value selects the default.
fn last_value<'a>(parameters: &'a Parameters, names: &[&str]) -> Option<&'a str> {
    let (_, value) = parameters.iter().rfind(|(name, _)| names.contains(&name.as_str()))?;
    if value.is_empty() { None } else { Some(value) }
}

/// Like [`last_value`], for a comma-separated list. A missing value has one empty item.
fn comma_separated<'a>(parameters: &'a Parameters, names: &[&str]) -> Vec<&'a str> {
    last_value(parameters, names).unwrap_or_default().split(',').map(str::trim).collect()
}

/// Appends `name=value&` to a URL's query, unless the value is empty.
fn push_query_pair(url: &mut String, name: &str, value: &str) {
    if !value.is_empty() {
        url.push_str(&format!("{}={}&", encode(name), encode(value)));
    }
}

fn encode(text: &str) -> String {
    percent_encode(text, |character| character.is_ascii_alphanumeric()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::Target;
    use crate::db::connect::host::name_and_port;

    #[test]
    fn accepts_libpq_connection_strings() {
        for (text, expected) in [
            ("postgres://app:pw@a:1/db?connect_timeout=10&keepalives=1&channel_binding=prefer", "a:1 VerifyFull"),
            ("postgres://app@localhost:1/db?sslrootcert=system", "localhost:1 VerifyFull"),
            ("postgres://app@localhost:1/db?ssl=true", "localhost:1 Require"),
            ("postgresql://app:pw@/db?host=/run/pg&port=1", "/run/pg:1 Disable"),
            ("postgresql://app@%2Frun%2Fpg:1/db", "/run/pg:1 Disable"),
            ("postgresql://app:p,w@a:1,[::1]:2/db?target_session_attrs=read-write", "a:1 VerifyFull, ::1:2 Prefer"),
            ("postgres:///db?host=a,b&port=1&user=app&sslmode=disable", "a:1 Disable, b:1 Disable"),
            (r"host=a,b port = 1,2 password='p \' w' user=app dbname='db'", "a:1 VerifyFull, b:2 VerifyFull"),
        ] {
            let hosts = Target::parse(text, None).unwrap().hosts;
            let found: Vec<_> =
                hosts.iter().map(|host| format!("{} {:?}", name_and_port(host), host.get_ssl_mode())).collect();
            assert_eq!(found.join(", "), expected, "{text}");
            assert!(
                hosts.iter().all(|host| host.get_username() == "app" && host.get_database() == Some("db")),
                "{text}"
            );
        }
    }

    #[test]
    fn plus_in_a_query_is_a_plus() {
        let target = Target::parse("postgres://a/db?user=app+1&application_name=a+b%20c%2B", None).unwrap();
        let host = &target.hosts[0];
        assert_eq!((host.get_username(), host.get_application_name()), ("app+1", Some("a+b c+")));
    }

    #[test]
    fn rejected_connection_strings_report_a_fix_without_the_password() {
        for (text, remedy) in [
            ("postgres://u:s3cret@a/db,postgres://u:s3cret@b/db", "list the hosts in one"),
            (
                "postgres://u:s3cret@a/db?sslmode=require&channel_binding=require",
                "sslmode=verify-full&channel_binding=disable",
            ),
            ("postgres://a/db?sslcrl=revoked.pem", "`sslcrl`"),
            ("postgres://a/db?sslpassword=s3cret", "openssl pkey"),
            ("postgres://a/db?conect_timeout=1", "did you mean `connect_timeout`?"),
            ("postgres://a/db?target_session_attrs=standby", "needs the primary"),
            ("host=a,b,c port=1,2", "3 hosts but 2 ports"),
            ("password=my s3cret=1", "unknown parameter"),
            ("host=a,b;password=s3cret", "`host` contains another"),
            ("postgres://a/app;pwd=s3cret", "`dbname` contains another"),
            ("postgres://a/app&token=s3cret", "`dbname` contains another"),
            ("user= password=s3cret", "`user` contains another"),
            ("password='s3cret", "must look like"),
        ] {
            let error = Target::parse(text, None).err().unwrap();
            assert!(error.contains(remedy) && !error.contains("s3cret"), "{text}: {error}");
        }
    }
}
