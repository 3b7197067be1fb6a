//! Signs requests according to the [Standard Webhooks](https://www.standardwebhooks.com) specification.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

/// The required prefix of a symmetric secret.
const PREFIX: &str = "whsec_";
/// The key lengths that Standard Webhooks allows: "between 24 bytes (192 bits) and 64 bytes (512 bits)".
const KEY_BYTES: std::ops::RangeInclusive<usize> = 24..=64;
/// The maximum number of keys. Rotation needs two; each key adds an HMAC over the body and 48 header bytes.
const MAX_KEYS: usize = 8;

/// The signing keys. Deliberately does not implement `Debug`.
#[derive(Clone)]
pub(crate) struct Keys(Vec<Hmac<Sha256>>);

impl Keys {
    /// Parses whitespace-separated secrets. Errors never include a secret.
    pub(crate) fn parse(secrets: &str) -> Result<Self, String> {
        let keys: Vec<_> = secrets.split_whitespace().map(parse_key).collect::<Result<_, _>>()?;
        if keys.is_empty() || keys.len() > MAX_KEYS {
            return Err(format!("must contain 1 to {MAX_KEYS} secrets, got {}", keys.len()));
        }
        Ok(Self(keys))
    }

    /// Returns the value of `webhook-signature`: one signature per key, in the configured order.
    pub(crate) fn sign(&self, id: &str, timestamp: u64, body: &[u8]) -> String {
        let timestamp = timestamp.to_string();
        let signatures: Vec<String> = self.0.iter().map(|key| signature(key, id, &timestamp, body)).collect();
        signatures.join(" ")
    }
}

/// Signs `id.timestamp.body` with one key.
fn signature(key: &Hmac<Sha256>, id: &str, timestamp: &str, body: &[u8]) -> String {
    let mut context = key.clone();
    for part in [id.as_bytes(), b".", timestamp.as_bytes(), b".", body] {
        context.update(part);
    }

    format!("v1,{}", STANDARD.encode(context.finalize().into_bytes()))
}

fn parse_key(secret: &str) -> Result<Hmac<Sha256>, String> {
    let encoded = secret.strip_prefix(PREFIX).ok_or_else(|| {
        format!("must begin with `{PREFIX}`: only symmetric secrets of Standard Webhooks are supported")
    })?;
    let key = STANDARD.decode(encoded).map_err(|_| format!("must be base64 with padding after `{PREFIX}`"))?;

    if !KEY_BYTES.contains(&key.len()) {
        let min = KEY_BYTES.start();
        let max = KEY_BYTES.end();
        return Err(format!("must contain a key of {min} to {max} bytes, got {}", key.len()));
    }

    Hmac::new_from_slice(&key).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    const OTHER: &str = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";

    /// The Standard Webhooks reference libraries use the same test vector.
    #[test]
    fn signature_matches_published_test_vector() {
        let keys = Keys::parse(SECRET).unwrap();
        let signature = keys.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, br#"{"test": 2432232314}"#);
        assert_eq!(signature, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
    }

    /// Verifies with the Rust reference library, which shares no code with this module.
    #[test]
    fn reference_library_verifies_signature_for_each_secret() {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
        let signature = Keys::parse(&format!(" {SECRET}\n{OTHER}\n")).unwrap().sign("id", now, b"body");
        let mut headers = hyper::HeaderMap::new();
        headers.insert("webhook-id", "id".parse().unwrap());
        headers.insert("webhook-timestamp", now.into());
        headers.insert("webhook-signature", signature.parse().unwrap());
        for secret in [SECRET, OTHER] {
            let webhook = standardwebhooks::Webhook::new(secret).unwrap();
            webhook.verify(b"body", &headers).unwrap();
            assert!(webhook.verify(b"Body", &headers).is_err());
        }
        let unrelated = standardwebhooks::Webhook::new("whsec_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA").unwrap();
        assert!(unrelated.verify(b"body", &headers).is_err());
    }

    #[test]
    fn invalid_secrets_are_rejected_without_quoting_them() {
        let check = |secrets: &str, problem: &str| {
            assert_eq!(Keys::parse(secrets).err().as_deref(), Some(problem), "{secrets}");
        };
        check(" \n", "must contain 1 to 8 secrets, got 0");
        check(&format!("{SECRET} ").repeat(9), "must contain 1 to 8 secrets, got 9");
        let prefix = "must begin with `whsec_`: only symmetric secrets of Standard Webhooks are supported";
        check("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", prefix);
        check("whsk_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", prefix);
        check("whsec_hunter2", "must be base64 with padding after `whsec_`");
        check("whsec_aHVudGVyMg==", "must contain a key of 24 to 64 bytes, got 7");
        check(&format!("whsec_{}", "AAAA".repeat(22)), "must contain a key of 24 to 64 bytes, got 66");
        assert!(Keys::parse(&format!("{SECRET} {OTHER}")).is_ok());
    }
}
