//! Connections through an HTTP proxy, with the CONNECT method (RFC 9110 §9.3.6).

use std::net::IpAddr;
use std::{env, fmt, io};

use data_encoding::BASE64;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::http::uri::Authority;

use super::connect_tcp;

/// Maximum size of the proxy's status line and response headers.
const RESPONSE_BYTES_MAX: usize = 16 * 1024;

/// An HTTP proxy. Neither its `Debug` output nor its errors contain the credentials.
#[derive(Clone)]
pub struct Proxy {
    /// The proxy's host and port.
    addr: String,
    /// The user name and password, in base64.
    credentials: Option<String>,
}

/// Errors from using a [`Proxy`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProxyError {
    /// The proxy's URL is malformed, or its scheme is not `http`.
    #[error("HTTPS_PROXY must have the form http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")]
    InvalidUrl,
    /// The connection to the proxy failed, or the proxy does not speak HTTP.
    #[error("cannot use the proxy {proxy}: {cause}")]
    Connection {
        /// The proxy's host and port.
        proxy: String,
        /// The I/O error.
        cause: io::Error,
    },
    /// The proxy requires credentials, or has rejected them.
    #[error("the proxy {proxy} requires a valid user name and password in HTTPS_PROXY")]
    Unauthorized {
        /// The proxy's host and port.
        proxy: String,
    },
    /// The proxy forbids the destination or cannot reach it.
    #[error("the proxy {proxy} refused to connect to {target}, with status {status}")]
    Refused {
        /// The proxy's host and port.
        proxy: String,
        /// The destination's host and port.
        target: String,
        /// The HTTP status.
        status: u16,
    },
}

impl Proxy {
    /// Returns the proxy for `host` from `https_proxy` or `HTTPS_PROXY`. Returns `None` if neither is set, or
    /// if `host` is a loopback address or matches `no_proxy` or `NO_PROXY`.
    ///
    /// # Errors
    /// [`ProxyError::InvalidUrl`] if the variable applies but cannot be parsed.
    pub fn from_env(host: &str) -> Result<Option<Self>, ProxyError> {
        let first_set = |names: [&str; 2]| {
            names.into_iter().find_map(|name| env::var(name).ok().filter(|it| !it.is_empty()))
        };
        let no_proxy = first_set(["no_proxy", "NO_PROXY"]).unwrap_or_default();
        let url = first_set(["https_proxy", "HTTPS_PROXY"]).filter(|_| !is_exempt(host, &no_proxy));
        url.map(|url| Self::parse(&url)).transpose()
    }

    /// Parses `[http://][USER:PASSWORD@]HOST[:PORT]`. The credentials may be percent-encoded, and the default
    /// port is 80.
    ///
    /// # Errors
    /// [`ProxyError::InvalidUrl`] for any other form.
    pub fn parse(url: &str) -> Result<Self, ProxyError> {
        let url = url.trim();
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (login, addr) = match rest.rsplit_once('@') {
            Some((login, addr)) => (Some(login), addr),
            None => (None, rest),
        };
        let addr: Authority = addr.trim_end_matches('/').parse().map_err(|_| ProxyError::InvalidUrl)?;
        let port = addr.port_u16().or((addr.host() == addr.as_str()).then_some(80));
        let is_usable = scheme.eq_ignore_ascii_case("http") && !addr.host().is_empty();
        let port = port.filter(|_| is_usable).ok_or(ProxyError::InvalidUrl)?;
        let credentials = login.map(|login| {
            let mut decoded: Vec<u8> = percent_decode_str(login).collect();
            if !login.contains(':') {
                decoded.push(b':');
            }
            BASE64.encode(&decoded)
        });
        Ok(Self { addr: format!("{}:{port}", addr.host()), credentials })
    }

    /// Opens a connection to `host` through the proxy. The caller sets the timeout.
    ///
    /// # Errors
    /// [`ProxyError`] if the proxy cannot be reached or does not establish the connection.
    pub async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, ProxyError> {
        let target = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let proxy = self.addr.clone();
        match self.request(&target).await {
            Ok((stream, 200..300)) => Ok(stream),
            Ok((_, 407)) => Err(ProxyError::Unauthorized { proxy }),
            Ok((_, status)) => Err(ProxyError::Refused { proxy, target, status }),
            Err(cause) => Err(ProxyError::Connection { proxy, cause }),
        }
    }

    /// Sends the request, and returns the connection with the status of the response.
    async fn request(&self, target: &str) -> io::Result<(TcpStream, u16)> {
        let target: Authority = target.parse().map_err(|_| io::Error::other("invalid destination"))?;
        let login = self.credentials.as_ref().map(|it| format!("Proxy-Authorization: Basic {it}\r\n"));
        let request =
            format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{}\r\n", login.unwrap_or_default());
        let mut stream = connect_tcp(self.addr.as_str(), &[]).await?;
        stream.write_all(request.as_bytes()).await?;

        // Read one byte at a time, to avoid consuming data that follows the headers.
        let mut head = Vec::new();
        while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
            if head.len() == RESPONSE_BYTES_MAX {
                return Err(io::Error::other("the response is too long"));
            }
            head.push(stream.read_u8().await?);
        }
        let status = status_of(&head).ok_or_else(|| io::Error::other("the response is not HTTP"))?;
        Ok((stream, status))
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").field("addr", &self.addr).finish_non_exhaustive()
    }
}

fn status_of(head: &[u8]) -> Option<u16> {
    let code = head.strip_prefix(b"HTTP/1.")?.split(u8::is_ascii_whitespace).nth(1)?;
    str::from_utf8(code).ok()?.parse().ok()
}

/// Returns whether `host` is reached without the proxy. As in curl, `no_proxy` lists domains, addresses,
/// networks or `*`.
fn is_exempt(host: &str, no_proxy: &str) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let ip = host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
    let covers = |entry: &str| match ip {
        Some(ip) => {
            entry.trim_matches(['[', ']']).parse::<IpAddr>() == Ok(ip)
                || entry.parse::<IpNet>().is_ok_and(|network| network.contains(&ip))
        }
        None => {
            let domain = entry.trim_start_matches('*').trim_matches('.').to_ascii_lowercase();
            host.strip_suffix(&domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        }
    };
    let mut entries = no_proxy.split([',', ' ']).filter(|entry| !entry.is_empty());
    host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) || entries.any(|it| it == "*" || covers(it))
}

#[cfg(test)]
#[path = "proxy_test.rs"]
mod tests;
