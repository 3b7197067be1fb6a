//! Certificates for TLS tests: valid, expired, for another host, or from another CA.

use std::net::IpAddr;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};
use uuid::Uuid;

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
    /// Its private key.
    pub key_pem: String,
}

impl Authority {
    /// Creates a CA with a new key.
    ///
    /// # Panics
    /// If certificate generation fails, which is a bug in this module.
    #[expect(clippy::new_without_default, reason = "each one is different")]
    #[must_use]
    pub fn new() -> Self {
        let mut params = params(Validity::Valid);
        // Two of one name would be taken for one with two keys: a bad signature instead of an unknown authority.
        params.distinguished_name.push(DnType::CommonName, format!("authority {}", Uuid::now_v7()));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("a certificate of the authority").pem();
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
            Err(_) => rcgen::SanType::DnsName(host.try_into().expect("a name in ASCII")),
        }];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().expect("a key");
        let cert = params.signed_by(&key, &self.issuer).expect("a certificate");
        Identity { cert_pem: cert.pem(), key_pem: key.serialize_pem() }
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
    fn each_is_pem_and_no_two_are_alike() {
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
