//! Signs authentication tokens for Amazon RDS and Aurora.

use std::error::Error;
use std::time::{Duration, SystemTime};

use aws_credential_types::Credentials;
use aws_credential_types::provider::ProvideCredentials as _;
use aws_sigv4::http_request::{SignableBody, SignableRequest, SignatureLocation, SigningParams, SigningSettings, sign};
use aws_sigv4::sign::v4;
use outbox_core::wire::percent_encode;
use outbox_pg::{Login, PasswordSource};

use crate::admin::failure::with_causes;
use crate::url::aws::AwsCredentials;

/// The longest token lifetime that RDS accepts.
const LIFETIME: Duration = Duration::from_secs(900);

/// Returns a password source that signs tokens with the AWS default credential chain. Fails if the region is invalid.
pub(crate) fn rds_iam(region: &str) -> Result<PasswordSource, &'static str> {
    if region.is_empty() || !region.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-')) {
        return Err("must be an AWS Region, such as `eu-west-1`");
    }

    let region = region.to_owned();
    let source = PasswordSource::new(move |login: Login| fetch(region.clone(), login));
    Ok(source.with_name("database.rds_iam_region"))
}

async fn fetch(region: String, login: Login) -> Result<String, String> {
    let chain = AwsCredentials::new(Some(region.as_str()));
    let credentials =
        chain.provide_credentials().await.map_err(|error| format!("no AWS credentials: {}", with_causes(&error)))?;

    let address = format!("{}:{}", login.host, login.port);
    token(&address, &login.user, &region, credentials, SystemTime::now())
        .map_err(|error| format!("cannot sign a token for this host: {error}"))
}

/// Signs an RDS authentication token, which is a presigned URL without its scheme.
fn token(
    address: &str,
    user: &str,
    region: &str,
    credentials: Credentials,
    now: SystemTime,
) -> Result<String, Box<dyn Error>> {
    let mut settings = SigningSettings::default();
    settings.signature_location = SignatureLocation::QueryParams;
    settings.expires_in = Some(LIFETIME);

    let identity = credentials.into();
    let parameters: SigningParams<'_> = v4::SigningParams::builder()
        .identity(&identity)
        .region(region)
        .name("rds-db")
        .time(now)
        .settings(settings)
        .build()?
        .into();

    let unsigned = format!("{address}/?Action=connect{}", parameter("DBUser", user));
    let url = format!("https://{unsigned}");
    let request = SignableRequest::new("GET", url, std::iter::empty(), SignableBody::Bytes(&[]))?;
    let (instructions, _) = sign(request, &parameters)?.into_parts();

    let signature: String = instructions.params().iter().map(|(name, value)| parameter(name, value)).collect();
    Ok(format!("{unsigned}{signature}"))
}

/// Formats a query parameter that follows another.
fn parameter(name: &str, value: &str) -> String {
    format!("&{name}={}", percent_encode(value, is_unreserved))
}

fn is_unreserved(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.~".contains(character)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signed(user: &str, session: Option<&str>) -> String {
        let credentials = Credentials::new("akid", "secret", session.map(String::from), None, "test");
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_724_709_600);
        token("db.example:5432", user, "eu-west-1", credentials, now).unwrap()
    }

    /// The signatures are those of botocore's `generate_db_auth_token` for the same input.
    #[test]
    fn rds_iam_token_is_identical_to_the_one_that_the_aws_sdk_generates() {
        assert_eq!(
            signed("relay", None),
            "db.example:5432/?Action=connect&DBUser=relay&X-Amz-Algorithm=AWS4-HMAC-SHA256\
             &X-Amz-Credential=akid%2F20240826%2Feu-west-1%2Frds-db%2Faws4_request&X-Amz-Date=20240826T220000Z\
             &X-Amz-Expires=900&X-Amz-SignedHeaders=host\
             &X-Amz-Signature=b30afad3c71a915324b997a354609fb82d30941c5703603b12da557f8b394cf2"
        );
        let temporary = signed("a+b@c", Some("x/y+z="));
        for part in [
            "&DBUser=a%2Bb%40c&",
            "&X-Amz-Security-Token=x%2Fy%2Bz%3D",
            "&X-Amz-Signature=7dd8a160faa77557c3c19d5aee58c5e96b2f12901aa1061ecd3faae8c18e9462",
        ] {
            assert!(temporary.contains(part), "{temporary}");
        }
    }
}
