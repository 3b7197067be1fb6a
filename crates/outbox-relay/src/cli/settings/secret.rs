//! Displays URLs with their passwords redacted.

use std::fmt;

use outbox_core::unstable::runs_into_option;

/// A URL whose `Display` and `Debug` output omits possible secrets.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SecretUrl(String);

impl SecretUrl {
    pub(crate) fn new(url: impl Into<String>) -> Self {
        Self(url.into())
    }
}

/// Shows the scheme, user, host, port and path. The password becomes `***`, as does the query, because drivers also
/// accept passwords there. Text that does not look like a URL is hidden entirely.
impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((scheme, rest)) = self.0.split_once("://") else { return f.write_str("***") };

        // Hide everything if the text may be a connection string whose `password=` value contains `://` or `@`.
        let has_ambiguous_password = rest.split_once("password=").is_some_and(|(_, value)| value.contains('@'));
        // Likewise if an option follows a name without a `?`. A `;` or `&` in a password hides the URL needlessly.
        let before_query = rest.split('?').next().unwrap_or_default();
        if scheme.contains('=') || has_ambiguous_password || runs_into_option(before_query) {
            return f.write_str("***");
        }
        write!(f, "{scheme}://")?;

        // Split at the last `@`, so that an unescaped `@`, `/`, `?` or `#` does not expose part of the password.
        let rest = match rest.rsplit_once('@') {
            Some((credentials, rest)) => {
                write_credentials(f, credentials)?;
                rest
            }
            // The URL may have been cut off in its password.
            None if has_invalid_port(rest) => return f.write_str("***"),
            None => rest,
        };

        match rest.split_once(['?', '#']) {
            Some((address, _)) => write!(f, "{address}?***"),
            None => f.write_str(rest),
        }
    }
}

/// Whether a host in a URL that lacks its scheme is followed by a colon and anything but digits.
fn has_invalid_port(rest: &str) -> bool {
    let hosts = rest.split(['/', '?', '#']).next().unwrap_or_default();

    hosts.split(',').any(|host| {
        let after_ipv6 = host.rsplit(']').next().unwrap_or_default();
        after_ipv6.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err())
    })
}

fn write_credentials(f: &mut fmt::Formatter<'_>, credentials: &str) -> fmt::Result {
    let user = credentials.split_once(':').map_or(credentials, |(user, _password)| user);
    // If the `@` is in the path or query, the text before it is not a user name.
    let is_not_a_name = user.contains(['/', '?', '#']);
    // The colon may have been percent-encoded together with the password.
    let has_password = !credentials.contains(':') && user.to_ascii_uppercase().contains("%3A");
    let user = if is_not_a_name || has_password { "***" } else { user };

    if credentials.contains(':') { write!(f, "{user}:***@") } else { write!(f, "{user}@") }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_redacted() {
        let check = |url: &str, shown: &str| {
            assert_eq!(SecretUrl::new(url).to_string(), shown);
            assert_eq!(format!("{:?}", SecretUrl::new(url)), shown);
        };
        check("postgres://relay@localhost/app", "postgres://relay@localhost/app");
        check("postgres://localhost", "postgres://localhost");
        check("postgres://relay:geheim@localhost:5432/app", "postgres://relay:***@localhost:5432/app");
        check("amqp://u:p@ss:w/or?d#@host/%2f", "amqp://u:***@host/%2f");
        check("postgres://host/app?user=u&password=geheim", "postgres://host/app?***");
        check("postgres://u:geheim@/app?host=/run/pg@1", "postgres://u:***@1");
        check("postgres://host/app?password=geheim@1", "***");
        check("postgres://host/app?password=geheim:1@1", "***");
        check("amqp://u%3Ageheim@host", "amqp://***@host");
        check("postgres://relay:gehe", "postgres://***");
        check("postgres://a:1,[::1]:2,[::2]/app", "postgres://a:1,[::1]:2,[::2]/app");
        check("postgres://host/app;pwd=geheim", "***");
        check("amqp://u:p@host/vhost&password=geheim", "***");
        check("geheim", "***");
    }
}
