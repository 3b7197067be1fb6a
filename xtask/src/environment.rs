//! Reads and prints the environment variables that point to servers.

/// The names and values of environment variables.
pub(crate) type Environment = Vec<(&'static str, String)>;

/// Returns the value of a variable that is set and not empty.
pub(crate) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Removes the credentials and query string from a URL so that it can be printed. File paths are returned unchanged.
pub(crate) fn without_password(url: &str) -> String {
    if url.starts_with('/') {
        return url.to_owned();
    }
    let Some((scheme, rest)) = url.split_once("://") else { return "(not a URL)".to_owned() };
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
    let path = path.split_once('?').map_or(path, |(path, _)| path);
    format!("{scheme}://{host}{path}")
}

#[cfg(test)]
mod tests {
    use super::without_password;

    #[test]
    fn printed_urls_omit_credentials() {
        assert_eq!(without_password("amqp://u:p@h:1/%2f"), "amqp://h:1/%2f");
        assert_eq!(without_password("postgres://h/d?password=p"), "postgres://h/d");
        assert_eq!(without_password("/usr/bin"), "/usr/bin");
        assert_eq!(without_password("password=p"), "(not a URL)");
    }
}
