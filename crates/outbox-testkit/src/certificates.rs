//! Certificates for TLS tests: valid, expired, for another host, or from another CA.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;

use outbox_services::postgres::{Mode, Postgres};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};
use uuid::Uuid;

/// Generated with `openssl x509 -req` (OpenSSL 3.0) without extensions, because rcgen cannot write X.509 version 1.
const VERSION_1_CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----
MIIBJDCBywIUZa7qO43qciqc7LItctddDHma8pMwCgYIKoZIzj0EAwIwFDESMBAG
A1UEAwwJbG9jYWxob3N0MCAXDTI2MTIyNjA2NDY0MloYDzIxMjYxMjAyMDY0NjQy
WjAUMRIwEAYDVQQDDAlsb2NhbGhvc3QwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNC
AASbxjVP5l5TuGzDokWgPnzd6QZ0qBbg2B+YV6QAqhq+5dvfntaLG5NZKsqd7dUB
3XxiolZEHAF4A/uJsvhQv24AMAoGCCqGSM49BAMCA0gAMEUCIFn8ulDbTrhQfPEQ
iVOvUhff31rkoO5b+0h8PKV1oy6aAiEAxeX+IwqklJhDKLLRDOas/0jq+NYjcIbS
IWniWoANnPY=
-----END CERTIFICATE-----
";

/// The private key of the version 1 certificate. Used only by test servers.
const VERSION_1_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgboDxq7CjRPPeB6mv
+G7bBmWXkPGuoMHz98o8SU0Gp0ihRANCAASbxjVP5l5TuGzDokWgPnzd6QZ0qBbg
2B+YV6QAqhq+5dvfntaLG5NZKsqd7dUB3XxiolZEHAF4A/uJsvhQv24A
-----END PRIVATE KEY-----
";

/// A private certificate authority (CA), trusted only where a test configures it.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// The validity period of an issued certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validity {
    /// Valid now and for the foreseeable future.
    Valid,
    /// Expired years ago.
    Expired,
}

/// A certificate with its private key, both in PEM (the key as PKCS#8).
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The leaf certificate, without the CA certificate.
    pub cert_pem: String,
    /// The certificate's private key.
    pub key_pem: String,
}

impl Authority {
    /// Creates a CA with a new key.
    ///
    /// # Panics
    /// If certificate generation fails, which is a bug in this module.
    #[expect(clippy::new_without_default, reason = "each call generates a new key")]
    #[must_use]
    pub fn new() -> Self {
        let mut params = params(Validity::Valid);
        // The name must be unique: if two CAs shared one, clients would report a bad signature, not an unknown issuer.
        params.distinguished_name.push(DnType::CommonName, format!("authority {}", Uuid::now_v7()));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("key generation failed");
        let pem = params.self_signed(&key).expect("signing the CA certificate failed").pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Returns the CA certificate as PEM.
    #[must_use]
    pub fn pem(&self) -> String {
        self.pem.clone()
    }

    /// Issues a server and client certificate for `host`, a DNS name or IP address. `host` is also the common name, so
    /// pass the client's name for a client certificate.
    ///
    /// # Panics
    /// If `host` is not an ASCII name.
    #[must_use]
    pub fn issue(&self, host: &str, validity: Validity) -> Identity {
        let mut params = params(validity);
        params.distinguished_name.push(DnType::CommonName, host);
        params.subject_alt_names = vec![match host.parse::<IpAddr>() {
            Ok(address) => rcgen::SanType::IpAddress(address),
            Err(_) => rcgen::SanType::DnsName(host.try_into().expect("the host name must be ASCII")),
        }];
        self.sign(params)
    }

    /// Issues a certificate that names `host` only as its common name, without a subject alternative name.
    ///
    /// # Panics
    /// If certificate generation fails, which is a bug in this module.
    #[must_use]
    pub fn issue_common_name_only(&self, host: &str) -> Identity {
        let mut params = params(Validity::Valid);
        params.distinguished_name.push(DnType::CommonName, host);
        self.sign(params)
    }

    fn sign(&self, mut params: CertificateParams) -> Identity {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().expect("key generation failed");
        let cert = params.signed_by(&key, &self.issuer).expect("signing the certificate failed");
        Identity { cert_pem: cert.pem(), key_pem: key.serialize_pem() }
    }
}

impl Identity {
    /// Returns a self-signed X.509 version 1 certificate for `localhost`, which OpenSSL accepts and rustls does not.
    #[must_use]
    pub fn version_1() -> Self {
        Self { cert_pem: VERSION_1_CERTIFICATE.to_owned(), key_pem: VERSION_1_KEY.to_owned() }
    }

    /// Restarts a PostgreSQL server with TLS and this certificate.
    ///
    /// # Panics
    /// If the files cannot be written or the server does not restart.
    pub fn install(&self, server: &mut Postgres) {
        let data = PathBuf::from(server.psql("SHOW data_directory").expect("reading data_directory failed").trim());
        server.psql("ALTER SYSTEM SET ssl = on").expect("enabling TLS failed");
        // Reuse `postmaster.opts` as the key file, because it has the owner and mode that the server requires for a
        // key. The server recreates that file on each start.
        fs::rename(data.join("postmaster.opts"), data.join("server.key")).expect("creating server.key failed");
        fs::write(data.join("server.key"), &self.key_pem).expect("writing the key failed");
        fs::write(data.join("server.crt"), &self.cert_pem).expect("writing the certificate failed");
        server.restart(Mode::Fast).expect("restarting the server failed");
    }
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").finish_non_exhaustive()
    }
}

fn params(validity: Validity) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    (params.not_before, params.not_after) = match validity {
        Validity::Valid => (date_time_ymd(2020, 1, 1), date_time_ymd(2120, 1, 1)),
        Validity::Expired => (date_time_ymd(2020, 1, 1), date_time_ymd(2020, 2, 1)),
    };
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_certificates_are_unique_and_pem_encoded() {
        let authority = Authority::new();
        let identity = authority.issue("localhost", Validity::Valid);
        assert!(authority.pem().starts_with("-----BEGIN CERTIFICATE-----"));
        assert!(identity.cert_pem.starts_with("-----BEGIN CERTIFICATE-----"));
        assert!(identity.key_pem.starts_with("-----BEGIN PRIVATE KEY-----"), "PKCS#8");
        assert_ne!(identity, authority.issue("localhost", Validity::Valid));
        assert_ne!(authority.pem(), Authority::new().pem());
        assert!(!format!("{identity:?}").contains("PRIVATE"));
        let _ = authority.issue("127.0.0.1", Validity::Expired);
    }
}
