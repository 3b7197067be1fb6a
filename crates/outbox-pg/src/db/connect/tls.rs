//! Explains TLS failures, and decides when a connection may go without TLS or without checking the host name.

use std::io::ErrorKind;

use sqlx::postgres::{PgConnectOptions, PgSslMode};

use crate::db::pem::PemSettings;

const TRUSTS_OTHER_CAS: &str = "`sslmode=verify-ca` is refused, because the driver would also accept any host's \
    certificate from a CA in the system trust store; use `sslmode=verify-full`, or set both `database.ca_file` and \
    SSL_CERT_FILE to the private CA's file, and unset SSL_CERT_DIR";

/// Maps substrings of an error message to a fix, because sqlx exposes no typed TLS errors. The first match applies.
const REMEDIES: &[(&[&str], &str)] = &[
    (
        &["server does not support TLS"],
        "set `ssl = on` on the server, or add `sslmode=disable` to the connection string if the network is trusted",
    ),
    (
        &["UnknownIssuer", "BadSignature"],
        "set `database.ca_file` or `sslrootcert` to a PEM file with the certificate of the CA that signed the server's",
    ),
    (
        &["not valid for any names"],
        "the common name is ignored: reissue the certificate with `subjectAltName=DNS:<host>`",
    ),
    (
        &["not valid for name", "NotValidForName"],
        "connect by a name that the certificate lists, or use `sslmode=verify-ca` with a private CA to skip the host \
         name check",
    ),
    (
        &["UnsupportedCertVersion"],
        "X.509 version 1 certificates are not supported: reissue it with the extension `subjectAltName=DNS:<host>` \
         (`openssl x509 -req -extfile`), which makes it version 3",
    ),
    (
        &["CaUsedAsEndEntity"],
        "the driver does not accept a CA certificate as the server's certificate: create it again with `openssl req \
         -x509 -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:<host>` and use that as the root",
    ),
    (&["certificate expired", "certificate not valid yet"], "renew the server's certificate, or correct this clock"),
    (&["invalid peer certificate"], "reissue the server's certificate for TLS server authentication"),
    (
        &["No such file or directory (os error", "name too long (os error"],
        "check the paths in `database.ca_file`, `sslrootcert`, `sslcert` and `sslkey`",
    ),
];

/// Appends what `mode` requires, and a fix, to a TLS error. Returns other errors unchanged.
pub(crate) fn explain(error: &str, mode: PgSslMode) -> String {
    let requirement = match mode {
        PgSslMode::Disable | PgSslMode::Allow => return error.to_owned(),
        PgSslMode::Prefer => "",
        PgSslMode::Require => "TLS is required (`sslmode=require`); ",
        PgSslMode::VerifyCa => "certificate verification is required (`sslmode=verify-ca`); ",
        PgSslMode::VerifyFull => {
            "certificate verification is required (`sslmode=verify-full`, implied for remote hosts and by a CA file); "
        }
    };

    match REMEDIES.iter().find(|(symptoms, _)| symptoms.iter().any(|symptom| error.contains(symptom))) {
        Some((_, remedy)) => format!("{error}; {requirement}{remedy}"),
        None => error.to_owned(),
    }
}

/// Fails if the driver would skip the host name check and trust a CA that is not in the CA file. It always adds the
/// system trust store to that file, so anyone with a public certificate could pose as the server.
pub(super) fn require_exclusive_ca(options: &PgConnectOptions) -> Result<(), String> {
    if !matches!(options.get_ssl_mode(), PgSslMode::VerifyCa) {
        return Ok(());
    }

    // In this mode alone, the driver needs the process's default provider.
    outbox_tls::install_provider();

    let own = PemSettings::of(options).roots()?.unwrap_or_default();
    let is_exclusive = outbox_tls::system_certificates().iter().all(|certificate| own.contains(certificate));
    if is_exclusive { Ok(()) } else { Err(TRUSTS_OTHER_CAS.to_owned()) }
}

/// Whether to retry without TLS. As in libpq, `prefer` does so after a failed handshake. Only loopback hosts have this
/// mode.
pub(super) fn may_fall_back(error: &sqlx::Error, mode: PgSslMode) -> bool {
    // A failed TLS handshake surfaces as an I/O error of kind `InvalidData`, which is how rustls reports errors.
    matches!(mode, PgSslMode::Prefer)
        && matches!(error, sqlx::Error::Io(cause) if cause.kind() == ErrorKind::InvalidData)
}
