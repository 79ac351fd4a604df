//! Web origins, as configured in `gateway.origins` and sent by browsers (RFC 6454 §6.2).

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::schema::rule::is_host_name;

/// Normalizes an origin to the form that browsers send, or explains why it could never match.
pub(crate) fn normalised(text: &str) -> Result<String, String> {
    let error = |cause: &str| format!("`{text}` {cause}");
    let lower_case = text.to_ascii_lowercase();
    let (scheme, default_port, authority) = match lower_case.split_once("://") {
        Some(("http", rest)) => ("http", 80, rest),
        Some(("https", rest)) => ("https", 443, rest),
        Some(("ws" | "wss", _)) => return Err(error("is a WebSocket address: name the page that opens it")),
        _ => return Err(error("does not begin with `http://` or `https://`")),
    };
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    if authority.contains('@') {
        // The text may contain a password, so it is not repeated.
        return Err("an origin has no user name or password: leave them out".into());
    }
    if authority.contains(['/', '?', '#']) {
        return Err(error("has a path: leave that out"));
    }
    let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
        Some((host, port)) => (host, port.parse::<u16>().ok().filter(|port| *port > 0)),
        None => (authority, Some(default_port)),
    };
    let host = normalised_host(host).map_err(error)?;
    match port {
        None => Err(error("needs a port from 1 to 65535, or none")),
        Some(port) if port == default_port => Ok(format!("{scheme}://{host}")),
        Some(port) => Ok(format!("{scheme}://{host}:{port}")),
    }
}

fn normalised_host(host: &str) -> Result<String, &'static str> {
    if let Some(address) = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        let address: Ipv6Addr = address.parse().map_err(|_| "has an invalid IPv6 address")?;
        return Ok(format!("[{address}]"));
    }
    if host.contains('*') {
        return Err("has a wildcard: list each host");
    }
    if !host.is_ascii() {
        return Err("has non-ASCII letters: write the host in its `xn--` form, as browsers send it");
    }
    if !is_host_name(host) {
        return Err("has no valid host name");
    }
    // Browsers treat such a host as an IPv4 address, and rewrite or reject it.
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    if last_label.bytes().all(|byte| byte.is_ascii_digit()) && host.parse::<Ipv4Addr>().is_err() {
        return Err("has an invalid IPv4 address");
    }
    Ok(host.to_owned())
}

#[cfg(test)]
mod tests {
    use crate::RawConfig;

    #[test]
    fn equivalent_origins_match() {
        for (configured, sent) in [
            ("https://home.example:443", "https://home.example"),
            ("http://home.example:80/", "http://home.example"),
            ("HTTPS://Home.Example:08443", "https://home.example:8443"),
            ("http://[2001:DB8:0:0::1]", "http://[2001:db8::1]"),
            ("http://[::ffff:192.0.2.7]:81", "http://[::ffff:c000:207]:81"),
        ] {
            let config = RawConfig::new().set("gateway.origins", configured).build().unwrap();
            assert!(config.gateway.allows_origin(sent), "{configured}");
            for other in
                ["https://home.example:80", "http://home.example:443", "https://other.example", "null"]
            {
                assert!(!config.gateway.allows_origin(other), "{configured} allows {other}");
            }
        }
    }

    #[test]
    fn unmatchable_origin_is_rejected() {
        for origin in [
            "home.example",
            "null",
            "wss://home.example",
            "https://",
            "https://home.example/app",
            "https://home.example:",
            "https://home.example:0",
            "https://home.example:65536",
            "https://*.example",
            "https://.example",
            "https://bücher.example",
            "https://anna@home.example",
            "http://127.1",
            "http://::1",
        ] {
            assert!(RawConfig::new().set("gateway.origins", origin).build().is_err(), "{origin}");
        }
    }
}
