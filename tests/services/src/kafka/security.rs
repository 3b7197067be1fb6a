//! TLS, SASL and ACL settings of a secured broker.

use std::path::Path;
use std::{fmt, fs, io};

/// Credentials for a broker with a mutual TLS listener, a SASL over TLS listener and ACLs that deny by default.
///
/// Clients of the plaintext listener are superusers, so tests use it to manage topics and ACLs.
#[derive(Clone)]
pub struct Security {
    /// The CA certificate that client certificates are verified against, in PEM.
    pub ca_pem: String,
    /// The broker's certificate for `127.0.0.1`, in PEM.
    pub cert_pem: String,
    /// The broker's unencrypted PKCS#8 private key, in PEM.
    pub key_pem: String,
    /// The user for PLAIN, SCRAM-SHA-256 and SCRAM-SHA-512. ASCII letters and digits only.
    pub username: String,
    /// The user's password. ASCII letters and digits only.
    pub password: String,
}

impl Security {
    pub(super) fn properties(&self) -> String {
        let Self { username, password, .. } = self;
        let plain = "org.apache.kafka.common.security.plain.PlainLoginModule";
        let scram = "org.apache.kafka.common.security.scram.ScramLoginModule";
        format!(
            "ssl.keystore.type=PEM\n\
             ssl.keystore.location=broker.pem\n\
             ssl.truststore.type=PEM\n\
             ssl.truststore.location=ca.pem\n\
             listener.name.ssl.ssl.client.auth=required\n\
             sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512\n\
             listener.name.sasl_ssl.plain.sasl.jaas.config={plain} required user_{username}=\"{password}\";\n\
             listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config={scram} required;\n\
             listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config={scram} required;\n\
             authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
             super.users=User:ANONYMOUS\n"
        )
    }

    pub(super) fn write_certificates(&self, dir: &Path) -> io::Result<()> {
        fs::write(dir.join("ca.pem"), &self.ca_pem)?;
        fs::write(dir.join("broker.pem"), format!("{}\n{}", self.key_pem, self.cert_pem))
    }

    /// Values for the storage tool's `--add-scram` option.
    pub(super) fn scram_credentials(&self) -> [String; 2] {
        [256, 512].map(|bits| format!("SCRAM-SHA-{bits}=[name={},password={}]", self.username, self.password))
    }
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Security").field("username", &self.username).finish_non_exhaustive()
    }
}
