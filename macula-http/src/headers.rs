//! Checks of `Host`, `Origin` and `Authorization` request headers, and default security headers for
//! responses.

use std::net::IpAddr;

use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;

use crate::failure::{ErrorCode, Failure};

/// Security headers that are added to a response unless it already sets them. They are strict because API
/// responses are not web pages and load no resources.
const SECURITY_HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
];

/// Adds headers that stop browsers from executing, framing or caching a response. Existing values are kept.
pub fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in SECURITY_HEADERS {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

/// Adds the [security headers](add_security_headers) to a response, and the authentication `challenge` if its
/// status is 401 (RFC 9110, section 11.6.1).
pub fn finish_response(mut response: Response, challenge: &'static str) -> Response {
    add_security_headers(response.headers_mut());
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
    }
    response
}

#[deprecated(since = "0.2.0", note = "renamed to `add_security_headers`")]
#[doc(hidden)]
pub fn harmless(headers: &mut HeaderMap) {
    add_security_headers(headers);
}

/// Returns the credentials from an `Authorization` header value if it uses `scheme`.
pub fn credentials<'h>(sent: &'h str, scheme: &str) -> Option<&'h str> {
    let (found, credentials) = sent.split_once(' ')?;
    found.eq_ignore_ascii_case(scheme).then_some(credentials)
}

/// Checks the `Host` header to prevent DNS rebinding, in which a web page points its own host name at this
/// machine.
///
/// # Errors
/// The host is not an IP address, `localhost` or one of `names`.
pub fn check_host(headers: &HeaderMap, names: &[String]) -> Result<(), Failure> {
    // Simple HTTP/1.0 clients omit the header. Browsers always send it.
    for value in headers.get_all("host") {
        let value = String::from_utf8_lossy(value.as_bytes());
        let host = host(&value);
        if !(host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok()
            || is_named(host, names))
        {
            let why = format!("the host name `{}` is not allowed", host.escape_debug());
            return Err(Failure::new(ErrorCode::Forbidden, why)
                .hint(Some("the key `admin.http_names` lists the names by which browsers may reach it")));
        }
    }
    Ok(())
}

/// Checks the `Origin` header to reject cross-origin requests from browsers.
///
/// # Errors
/// The origin matches neither the requested host nor one of `names`.
pub fn check_origin(headers: &HeaderMap, names: &[String]) -> Result<(), Failure> {
    let requested = text(headers, "host").unwrap_or_default();
    for origin in headers.get_all("origin") {
        let origin = String::from_utf8_lossy(origin.as_bytes());
        let is_own = origin.split_once("://").is_some_and(|(scheme, page)| {
            // Browsers omit the scheme's default port. Some proxies and libraries add it.
            let port = if scheme == "https" { ":443" } else { ":80" };
            let requested = requested.strip_suffix(port).unwrap_or(requested);
            let page = page.strip_suffix(port).unwrap_or(page);
            // A proxy may rewrite `Host` to its upstream address, so configured names are accepted too.
            page.eq_ignore_ascii_case(requested) || is_named(host(page), names)
        });
        if !is_own {
            let why = format!("a page of `{}` may not use this node", origin.escape_debug());
            return Err(Failure::new(ErrorCode::Forbidden, why).hint(Some(
                "behind a proxy, name the host by which browsers reach it in `admin.http_names`; docs/reference/console.md has an example",
            )));
        }
    }
    Ok(())
}

/// Rejects requests from web pages on other sites, regardless of their credentials. For clients on this
/// machine (`is_local`), it also checks the `Host` header to prevent DNS rebinding.
///
/// The `Host` header of remote clients is not checked, because they may use any host name and some WebSocket
/// libraries copy that name into `Origin`. The caller must therefore require credentials for every request
/// that fails [`check_host`].
///
/// # Errors
/// The request comes from a web page on another site.
pub fn check_page(headers: &HeaderMap, names: &[String], is_local: bool) -> Result<(), Failure> {
    if is_local && headers.contains_key("origin") {
        check_host(headers, names)?;
    }
    check_origin(headers, names)
}

fn is_named(host: &str, names: &[String]) -> bool {
    names.iter().any(|name| name.trim_end_matches('.').eq_ignore_ascii_case(host))
}

/// Strips the port, IPv6 brackets and the trailing dot of a fully qualified name.
fn host(authority: &str) -> &str {
    if let Some((address, _)) = authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address;
    }
    let host = authority.split_once(':').map_or(authority, |(host, _)| host);
    host.strip_suffix('.').unwrap_or(host)
}

/// Returns a header's value, or `None` if it is missing or contains anything but visible ASCII characters.
pub fn text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_admitted(host: &str, origin: Option<&str>) -> bool {
        let mut headers = HeaderMap::new();
        headers.insert("host", host.parse().unwrap());
        origin.map(|origin| headers.insert("origin", HeaderValue::from_bytes(origin.as_bytes()).unwrap()));
        let names = ["macula.example.org".into()];
        check_host(&headers, &names).and_then(|()| check_origin(&headers, &names)).is_ok()
    }

    #[test]
    fn unknown_hosts_are_rejected() {
        for good in [
            "127.0.0.1:8080",
            "[::1]:8080",
            "LOCALHOST",
            "192.0.2.7",
            "macula.example.org:443",
            "macula.example.org.",
        ] {
            assert!(is_admitted(good, None), "{good}");
        }
        for bad in ["rebound.example:8080", "localhost.example", "macula.example.org.evil.example", ""] {
            assert!(!is_admitted(bad, None), "{bad}");
        }
    }

    #[test]
    fn foreign_origins_are_rejected() {
        assert!(is_admitted("127.0.0.1:8080", Some("http://127.0.0.1:8080")));
        assert!(is_admitted("127.0.0.1:8080", Some("https://macula.example.org")), "a proxy");
        assert!(is_admitted("192.0.2.7:443", Some("https://192.0.2.7")), "a proxy added the default port");
        assert!(!is_admitted("192.0.2.7:443", Some("http://192.0.2.7")), "the origin has port 80");
        for origin in
            ["http://127.0.0.1:9999", "http://127.0.0.1", "https://evil.example", "http://é.example", "null"]
        {
            assert!(!is_admitted("127.0.0.1:8080", Some(origin)), "{origin}");
        }
    }
}
