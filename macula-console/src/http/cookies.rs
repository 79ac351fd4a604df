//! The cookie that identifies a browser's session.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue};
use macula::Node;

/// The value of a `Set-Cookie` header.
pub(crate) type Cookie = HeaderValue;

/// Returns the value of this node's session cookie.
pub(crate) fn cookie(headers: &HeaderMap, node: &Node) -> Option<String> {
    let name = cookie_name(node);
    // The header also has the cookies of other applications on this host, which may contain any bytes.
    let pairs =
        headers.get_all("cookie").iter().flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
    let mut pairs = pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
    pairs.find(|(found, _)| *found == name).map(|(_, value)| value.to_owned())
}

/// Builds the session cookie. It is hidden from scripts and not sent with cross-site requests.
pub(crate) fn new_cookie(node: &Node, value: &str, lifetime: Duration, is_encrypted: bool) -> Cookie {
    let name = cookie_name(node);
    let age = lifetime.as_secs();
    let secure = if is_encrypted { "; Secure" } else { "" };
    let cookie = format!("{name}={value}; Path=/; Max-Age={age}; HttpOnly; SameSite=Strict{secure}");
    cookie.try_into().expect("names and secrets are ASCII letters, digits, `-` and `_`")
}

/// Includes the node id, because browsers share cookies between all ports of a host and a machine may run
/// several nodes.
fn cookie_name(node: &Node) -> String {
    format!("macula-{}", node.node_id().short())
}
