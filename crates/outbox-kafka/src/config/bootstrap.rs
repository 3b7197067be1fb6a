//! Parses the entries of `brokers`, such as `SASL_SSL://kafka-1:9093`.

use std::net::{IpAddr, Ipv6Addr};

const SCHEMES: [Scheme; 4] = [
    Scheme { name: "PLAINTEXT", uses_tls: false, uses_sasl: false },
    Scheme { name: "SSL", uses_tls: true, uses_sasl: false },
    Scheme { name: "SASL_PLAINTEXT", uses_tls: false, uses_sasl: true },
    Scheme { name: "SASL_SSL", uses_tls: true, uses_sasl: true },
];

/// One entry of `brokers`.
pub(crate) struct BootstrapServer<'a> {
    pub(super) scheme: Option<Scheme>,
    /// The rest of the entry, which should be `host:port`.
    pub(crate) address: &'a str,
}

impl<'a> BootstrapServer<'a> {
    /// Splits off a known scheme. An unknown one stays in the address, which is then invalid.
    pub(crate) fn parse(entry: &'a str) -> Self {
        if let Some((name, address)) = entry.split_once("://")
            && let Some(scheme) = SCHEMES.into_iter().find(|scheme| scheme.name.eq_ignore_ascii_case(name))
        {
            return Self { scheme: Some(scheme), address };
        }

        Self { scheme: None, address: entry }
    }

    pub(super) fn is_loopback(&self) -> bool {
        let Some((host, _port)) = self.address.rsplit_once(':') else { return false };

        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
    }

    pub(super) fn has_valid_address(&self) -> bool {
        let Some((host, port)) = self.address.rsplit_once(':') else { return false };

        let is_valid_host = is_hostname_or_ipv4(host) || is_bracketed_ipv6(host);
        is_valid_host && port.parse::<u16>().is_ok_and(|port| port > 0)
    }
}

/// A listener's security protocol, written as a URL scheme.
#[derive(Clone, Copy)]
pub(super) struct Scheme {
    pub(super) name: &'static str,
    pub(super) uses_tls: bool,
    pub(super) uses_sasl: bool,
}

fn is_hostname_or_ipv4(host: &str) -> bool {
    !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

fn is_bracketed_ipv6(host: &str) -> bool {
    let address = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    address.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
}
