//! Seeds: the addresses that a node contacts first to join a mesh.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use macula_transport::find_ticket;

/// Maximum number of seeds in a [`SeedList`](crate::seed_list::SeedList).
pub const SEEDS_MAX: usize = 64;

/// Maximum length of a host name in bytes, excluding the trailing dot (RFC 1035 §2.3.4).
const HOST_BYTES_MAX: usize = 253;

/// An entry point into a mesh: a host name or IP address with a port, or a domain with SRV records (RFC
/// 2782).
///
/// A seed that contains a dot but no port is a domain, and parsing it requires the `dns` feature. The records
/// of `example.org` are looked up at `_macula._udp.example.org`. A domain without SRV records is treated as a
/// host that listens on port 4000. Names are resolved again for every attempt, so DNS changes take effect.
///
/// ```
/// use macula_discovery::Seed;
/// let seed: Seed = "seed.example.org:4000".parse()?;
/// assert_eq!((seed.host(), seed.port()), ("seed.example.org", 4000));
/// assert_eq!("[2001:db8::1]:4000".parse::<Seed>()?.to_string(), "[2001:db8::1]:4000");
/// # Ok::<(), macula_discovery::SeedError>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Seed {
    /// Lower-case host name or IP address, without brackets.
    host: String,
    /// UDP port, or 0 for a domain whose SRV records provide it.
    port: u16,
}

/// An error from parsing a seed or adding it to a [`SeedList`](crate::seed_list::SeedList).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SeedError {
    /// The text is not of the form `host:port`.
    #[error("`{0}` is not of the form host:port")]
    Form(String),
    /// The port is not a number from 1 to 65535.
    #[error("invalid port in `{0}`: expected 1 to 65535")]
    Port(String),
    /// The host is neither an IP address nor a valid host name.
    #[error("`{0}` is neither an IP address nor a host name ({advice})", advice = host_advice(.0))]
    Host(String),
    /// The text is a domain without a port, and the `dns` feature is disabled.
    #[error("`{0}` has no port. SRV lookups require the `dns` feature of the `macula` crate")]
    NoDns(String),
    /// The list already holds [`SEEDS_MAX`] seeds.
    #[error("too many seeds (maximum {SEEDS_MAX}): remove one first")]
    Full,
    /// The text contains a ticket. Tickets are secret, so the error does not include the text.
    #[error(
        "this is a ticket, not an address: use it with `--join`, `macula_ctl mesh join` or `bootstrap.ticket`"
    )]
    Ticket,
}

impl Seed {
    /// Returns the host name, or the IP address without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the UDP port, or 0 for a domain whose SRV records provide it.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl FromStr for Seed {
    type Err = SeedError;

    fn from_str(text: &str) -> Result<Self, SeedError> {
        let text = text.trim();
        let quoted: String = text.chars().take(HOST_BYTES_MAX).collect();
        // Reject tickets first. Part of a ticket may be a valid host name, and a ticket's secret must never
        // be logged or sent to a DNS server.
        if find_ticket(text).is_some() {
            return Err(SeedError::Ticket);
        }
        let Some((host, port)) = text.rsplit_once(':') else {
            return match is_domain(text) {
                true if cfg!(feature = "dns") => Ok(Self { host: normalize(text), port: 0 }),
                true => Err(SeedError::NoDns(quoted)),
                false => Err(SeedError::Form(quoted)),
            };
        };
        let port = match port.parse() {
            Ok(port) if port != 0 && port_is_plain(text) => port,
            _ => return Err(SeedError::Port(quoted)),
        };
        let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let host = match (bracketed, host.parse::<IpAddr>()) {
            (Some(v6), _) if v6.parse::<Ipv6Addr>().is_ok() => v6.to_ascii_lowercase(),
            (None, Ok(IpAddr::V4(v4))) => v4.to_string(),
            (None, Err(_)) if is_host_name(host) => normalize(host),
            _ => return Err(SeedError::Host(quoted)),
        };
        Ok(Self { host, port })
    }
}

/// Returns advice for a seed whose host is invalid.
fn host_advice(seed: &str) -> &'static str {
    let host = seed.rsplit_once(':').map_or(seed, |(host, _port)| host);
    if seed.contains("://") {
        "write host:port without a scheme"
    } else if host.parse::<Ipv6Addr>().is_ok() || seed.parse::<Ipv6Addr>().is_ok() {
        "put an IPv6 address in brackets, followed by the port"
    } else if host.is_empty() {
        "missing host before the colon"
    } else if host.contains(':') && host.contains('%') {
        "IPv6 zones are not supported: use an address without `%`"
    } else if host.contains(['[', ']', ':']) {
        "write host:port, or [address]:port with a valid IPv6 address"
    } else if host.chars().all(|c| c.is_ascii_digit() || c == '.') {
        "an IPv4 address has four numbers from 0 to 255, without leading zeros"
    } else {
        "each label of a host name has 1 to 63 ASCII letters, digits, `_` or `-`, and cannot start with `-`"
    }
}

/// Normalizes a host name for comparison.
pub(crate) fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Returns whether `text` is a domain. A dot is required, because a single label is more likely a host name
/// whose port was forgotten.
fn is_domain(text: &str) -> bool {
    is_host_name(text) && text.trim_end_matches('.').contains('.')
}

/// Returns whether the port consists only of digits. `u16::from_str` would also accept a leading plus sign.
fn port_is_plain(text: &str) -> bool {
    text.ends_with(|c: char| c.is_ascii_digit()) && !text.contains(":+")
}

pub(crate) fn is_host_name(host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let is_valid_label = |label: &str| {
        let alphabet = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        (1..=63).contains(&label.len()) && label.chars().all(alphabet) && !label.starts_with('-')
    };
    // A name without letters is probably a mistyped IPv4 address.
    let has_letter = host.chars().any(|c| c.is_ascii_alphabetic());
    host.len() <= HOST_BYTES_MAX && has_letter && host.split('.').all(is_valid_label)
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.host.contains(':'), self.port) {
            (_, 0) => f.write_str(&self.host),
            (true, port) => write!(f, "[{}]:{port}", self.host),
            (false, port) => write!(f, "{}:{port}", self.host),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;

    use super::*;
    use crate::SeedOrigin;
    use crate::seed_list::{SeedEntry, SeedList};

    #[test]
    fn all_seed_forms_round_trip() {
        for (text, shown) in [
            ("seed.example.org:4000", "seed.example.org:4000"),
            ("Seed.Example.ORG.:1", "seed.example.org:1"),
            ("localhost:4000", "localhost:4000"),
            ("my_pod-0.svc:4000", "my_pod-0.svc:4000"),
            ("192.0.2.1:65535", "192.0.2.1:65535"),
            ("[2001:DB8::1]:4000", "[2001:db8::1]:4000"),
        ] {
            assert_eq!(text.parse::<Seed>().map(|seed| seed.to_string()), Ok(shown.into()));
        }
    }

    #[test]
    fn domain_without_port_requires_dns_feature() {
        let seed = "Mesh.Example.org.".parse::<Seed>();
        if cfg!(feature = "dns") {
            let seed = seed.unwrap();
            assert_eq!((seed.to_string().as_str(), seed.port()), ("mesh.example.org", 0));
        } else {
            assert!(seed.unwrap_err().to_string().contains("feature `dns`"));
        }
    }

    #[test]
    fn invalid_seeds_return_specific_errors() {
        for bad in ["seed", "seed.", "1.2.3.4", "a..b"] {
            assert_eq!(bad.parse::<Seed>(), Err(SeedError::Form(bad.into())));
        }
        for bad in ["seed:0", "seed:", "seed:65536", "seed:http", "seed:+1", "seed:-1"] {
            assert_eq!(bad.parse::<Seed>(), Err(SeedError::Port(bad.into())), "{bad}");
        }
        for bad in [
            ":4000",
            "2001:db8::1:4000",
            "[]:4000",
            "[x]:1",
            "[1.2.3.4]:1",
            "1.2.3:1",
            "a..b:1",
            "a b:1",
            "-a:1",
        ] {
            assert_eq!(bad.parse::<Seed>(), Err(SeedError::Host(bad.into())), "{bad}");
        }
    }

    #[test]
    fn advice_fits_the_invalid_host() {
        for (bad, advice) in [
            ("udp://127.0.0.1:4000", "without a scheme"),
            ("127.0.0.256:1", "from 0 to 255"),
            ("[::1%lo]:4000", "zones are not supported"),
            ("2001:db8::1:4000", "in brackets"),
            ("::1", "in brackets"),
            ("[1.2.3.4]:1", "a valid IPv6 address"),
            (":4000", "before the colon"),
            ("a b:1", "each label"),
        ] {
            let message = bad.parse::<Seed>().unwrap_err().to_string();
            assert!(message.contains(advice), "{message}");
        }
    }

    #[test]
    fn list_is_deduplicated_and_bounded() {
        let mut list = SeedList::new();
        let seed = |n: usize| format!("s{n}.example:4000").parse::<Seed>().unwrap();
        for n in 0..SEEDS_MAX {
            assert_eq!(list.add(seed(n), SeedOrigin::Config), Ok(true));
        }
        assert_eq!(list.add(seed(0), SeedOrigin::Runtime), Ok(false));
        assert_eq!(list.entries()[0], SeedEntry { seed: seed(0), origin: SeedOrigin::Config });
        assert_eq!(list.add(seed(SEEDS_MAX), SeedOrigin::Runtime), Err(SeedError::Full));
        assert!(list.remove(&seed(0)) && !list.remove(&seed(0)));
        assert_eq!(list.add(seed(SEEDS_MAX), SeedOrigin::Runtime), Ok(true));
        assert_eq!(list.len(), SEEDS_MAX);
    }

    #[test]
    fn replace_keeps_runtime_seeds() {
        let seed = |n: usize| format!("s{n}.example:4000").parse::<Seed>().unwrap();
        let mut list = SeedList::new();
        list.replace(SeedOrigin::Environment, &[seed(1), seed(2)]);
        list.add(seed(3), SeedOrigin::Runtime).unwrap();
        list.replace(SeedOrigin::Config, &[seed(2), seed(3), seed(4)]);
        let entries: Vec<_> = list.entries().into_iter().map(|entry| (entry.seed, entry.origin)).collect();
        let expected =
            [(seed(2), SeedOrigin::Config), (seed(3), SeedOrigin::Runtime), (seed(4), SeedOrigin::Config)];
        assert_eq!(entries, expected);
    }

    #[tokio::test]
    async fn ip_literals_and_localhost_resolve() {
        for (text, addr) in [("127.0.0.1:4000", "127.0.0.1:4000"), ("[::1]:4000", "[::1]:4000")] {
            let seed: Seed = text.parse().unwrap();
            assert_eq!(seed.resolve().await.unwrap(), [addr.parse::<SocketAddr>().unwrap()]);
        }
        let addrs = "localhost:4000".parse::<Seed>().unwrap().resolve().await.unwrap();
        assert!(addrs.iter().all(|addr| addr.ip().is_loopback() && addr.port() == 4000), "{addrs:?}");
    }

    proptest! {
        #[test]
        fn parsed_values_round_trip(text in "[a-zA-Z0-9:.\\[\\]_-]{0,24}:[0-9]{1,5}") {
            if let Ok(seed) = text.parse::<Seed>() {
                prop_assert_eq!(seed.to_string().parse(), Ok(seed));
            }
        }
    }
}
