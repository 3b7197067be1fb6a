//! Parses the `url` setting, which lists one URL for each cluster node. Performs no I/O.

use std::collections::BTreeSet;

use lapin::uri::AMQPUri;
use outbox_core::unstable::runs_into_option;

/// Parses a comma-separated list of URLs. Returns `None` if any of them is invalid.
pub(crate) fn parse_urls(list: &str) -> Option<Vec<AMQPUri>> {
    split_urls(list).into_iter().map(parse_url).collect()
}

/// Splits only at commas that precede a scheme, because passwords and virtual hosts may contain commas.
fn split_urls(list: &str) -> Vec<&str> {
    let mut urls = Vec::new();
    let mut start = 0;

    for (comma, _) in list.match_indices(',') {
        let following = list[comma + 1..].trim_start();
        if following.starts_with("amqp://") || following.starts_with("amqps://") {
            urls.push(list[start..comma].trim());
            start = comma + 1;
        }
    }

    urls.push(list[start..].trim());
    urls
}

fn parse_url(url: &str) -> Option<AMQPUri> {
    // Reject an entry that contains two URLs. If they are separated by anything but a comma, the second URL and its
    // password would be sent to the broker as the virtual host.
    if url.matches("://").count() != 1 {
        return None;
    }

    let uri: AMQPUri = url.parse().ok()?;
    let has_several_hosts = uri.authority.host.contains(',');
    // Errors quote these names, and so would show a password that follows one without a `?`.
    let names = [&uri.authority.userinfo.username, &uri.authority.host, &uri.vhost];
    if has_several_hosts || names.into_iter().any(|name| runs_into_option(name)) { None } else { Some(uri) }
}

/// Returns a warning for each option in the URLs' queries that the client does not read. Values are never shown.
pub(crate) fn ignored_option_warnings(list: &str) -> Vec<String> {
    if !list.contains('?') {
        return Vec::new();
    }

    let names: BTreeSet<&str> =
        list.split(['?', '&']).skip(1).filter_map(|option| option.split_once('=')).map(|(name, _value)| name).collect();
    names.into_iter().filter_map(ignored_option_warning).collect()
}

fn ignored_option_warning(name: &str) -> Option<String> {
    let advice = match name {
        "cacertfile" => "set `ca_file`",
        "certfile" => "set `cert_file`",
        "keyfile" => "set `key_file`",
        "verify" | "server_name_indication" => "the certificate and host name are always verified",
        "topic" | "exchange" | "bindings" => "set it as a key of its own",
        // Other text may be part of a password.
        _ => return None,
    };
    Some(format!("the option `{name}` in the RabbitMQ URL is ignored; {advice}"))
}
