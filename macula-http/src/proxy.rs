//! Support for reverse proxies: detects forwarded requests, and reads the client's address from the headers
//! that a trusted proxy adds.

use std::net::{IpAddr, SocketAddr};

use axum::http::{HeaderMap, HeaderName};
use macula::config::{ForwardedHeader, SecuritySection};

/// Headers that only proxies add, besides those that begin with `x-forwarded`.
const PROXY_HEADERS: [&str; 15] = [
    "forwarded",
    "forwarded-for",
    "via",
    "cdn-loop",
    "x-real-ip",
    "x-scheme",
    "client-ip",
    "x-client-ip",
    "x-cluster-client-ip",
    "true-client-ip",
    "cf-connecting-ip",
    "fastly-client-ip",
    "fly-client-ip",
    "x-envoy-external-address",
    "x-original-forwarded-for",
];

/// Returns whether the request has a header that indicates a proxy.
pub(crate) fn is_forwarded(headers: &HeaderMap) -> bool {
    let mut names = headers.keys().map(HeaderName::as_str);
    names.any(|name| name.starts_with("x-forwarded") || PROXY_HEADERS.contains(&name))
}

pub(crate) fn is_trusted(security: &SecuritySection, address: IpAddr) -> bool {
    security.trusted_proxies.iter().any(|range| range.contains(address))
}

/// Returns the address of the client whose request arrived from `peer`.
///
/// Each proxy appends the address of its own peer to the header, and a client can forge any earlier entry.
/// The list is therefore read from right to left, stopping at the first address that is not a trusted proxy.
pub(crate) fn client_address(security: &SecuritySection, peer: IpAddr, headers: &HeaderMap) -> IpAddr {
    let header = security.forwarded_header;
    let values = headers.get_all(header.as_str()).iter().rev();
    // Ignore quoting, or a client could use an unclosed quote to hide the entry that the proxy appends.
    let entries = values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
    let mut client = peer;
    for entry in entries {
        if !is_trusted(security, client) {
            break;
        }
        let entry = String::from_utf8_lossy(entry);
        let node = if header == ForwardedHeader::Forwarded { for_parameter(&entry) } else { Some(&*entry) };
        let Some(address) = node.and_then(address) else { break };
        client = address;
    }
    client
}

/// Returns the `for` parameter of one element of a `Forwarded` header (RFC 7239, section 5.2).
fn for_parameter(element: &str) -> Option<&str> {
    let mut parameters = element.split(';').filter_map(|parameter| parameter.split_once('='));
    parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("for")).map(|(_, value)| value)
}

/// Parses an address that may have quotes, brackets and a port.
fn address(node: &str) -> Option<IpAddr> {
    let node = node.trim().trim_matches('"');
    let with_port = node.parse::<SocketAddr>().map(|address| address.ip());
    let address = with_port.or_else(|_| node.trim_matches(['[', ']']).parse::<IpAddr>());
    address.ok().map(|address| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};
    use macula::config::RawConfig;

    use super::*;

    fn headers(lines: &[&str]) -> HeaderMap {
        let header = |line: &&str| {
            let (name, value) = line.split_once(": ").unwrap();
            (name.parse::<HeaderName>().unwrap(), HeaderValue::from_bytes(value.as_bytes()).unwrap())
        };
        lines.iter().map(header).collect()
    }

    fn client(header: &str, peer: &str, lines: &[&str]) -> String {
        let config = RawConfig::new().set("security.trusted_proxies", "127.0.0.1, 10.0.0.0/8");
        let config = config.set("security.forwarded_header", header).build().unwrap();
        client_address(&config.security, peer.parse().unwrap(), &headers(lines)).to_string()
    }

    #[test]
    fn a_client_cannot_choose_its_address() {
        for (lines, expected) in [
            (&["x-forwarded-for: 192.0.2.7"][..], "192.0.2.7"),
            (&["x-forwarded-for: 127.0.0.1, 192.0.2.7"], "192.0.2.7"),
            (&["x-forwarded-for: é\", 192.0.2.7:5000, 10.1.1.1"], "192.0.2.7"),
            (&["x-forwarded-for: 192.0.2.9", "x-forwarded-for: 2001:db8::7"], "2001:db8::7"),
            (&["x-forwarded-for: 192.0.2.9, unknown"], "127.0.0.1"),
            (&["forwarded: for=192.0.2.9", "x-real-ip: 192.0.2.9"], "127.0.0.1"),
        ] {
            assert_eq!(client("x-forwarded-for", "127.0.0.1", lines), expected, "{lines:?}");
        }
        assert_eq!(client("x-forwarded-for", "192.0.2.7", &["x-forwarded-for: 10.1.1.1"]), "192.0.2.7");
    }

    #[test]
    fn only_the_configured_header_is_read() {
        let lines = [
            "x-forwarded-for: 192.0.2.9",
            "forwarded: for=192.0.2.9;by=\", proto=https;For=\"[2001:db8::7]:4711\"",
            "x-real-ip: 192.0.2.7",
        ];
        assert_eq!(client("forwarded", "127.0.0.1", &lines), "2001:db8::7");
        assert_eq!(client("x-real-ip", "127.0.0.1", &lines), "192.0.2.7");
    }

    #[test]
    fn any_proxy_header_marks_a_request_as_forwarded() {
        for line in ["Via: 1.1 proxy", "X-Forwarded-Proto: https", "X-Real-IP: é", "Forwarded: "] {
            assert!(is_forwarded(&headers(&[line])), "{line}");
        }
        assert!(!is_forwarded(&headers(&["host: localhost"])));
    }
}
