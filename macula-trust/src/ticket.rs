//! Tickets: single-line secrets that admit new nodes to a mesh.
//!
//! ```text
//! macula1  secret  issuer  addresses            host names        check
//!          16      32      7 or 19 bytes each   19 bytes a part   4        in base32
//! ```
//!
//! Older releases reject any field but an address. The host names are therefore split into parts of 15 bytes, and
//! each is encoded as an IPv6 multicast address with port 0. Those releases cannot dial such an address, and skip it.
//!
//! The secret is the seed of a key that may request a certificate. The issuer stores only that key's id. A
//! ticket needs no shell quoting, and without host names it fits on two terminal lines.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use data_encoding::BASE32_NOPAD;
use macula_proto::limits::CONTACT_ADDRS_MAX;
use macula_proto::{Contact, NodeId, SecretKey};
use sha2::{Digest as _, Sha256};

use macula_transport::{find_ticket, is_global, remember_host_name};

/// Replacement for a ticket in messages.
const REDACTED: &str = "[ticket]";

/// Prefix of every ticket. The version digit `1` is not in the base32 alphabet.
const PREFIX: &str = "macula1";

/// The prefix without its version digit.
const NAME: &str = "macula";

/// Minimum length of a ticket, which distinguishes it from a host name without dots.
const CHARS_MIN: usize = 40;

const SECRET_BYTES: usize = 16;

const ID_BYTES: usize = 32;

const CHECK_BYTES: usize = 4;

/// Maximum encoded size of the issuer's addresses, which limits a ticket without host names to 159 characters.
const ADDRS_BYTES_MAX: usize = 43;

/// Maximum total length of the host names. The first is included even if it is longer.
const HOSTS_BYTES_MAX: usize = 60;

/// Number of bytes of the host names that one address carries, after [`HOST_PART_MARK`].
const HOST_PART_BYTES: usize = 15;
const HOST_PART_MARK: u8 = 0xff;

/// The port that is left out of an encoded host name.
const DEFAULT_PORT: &str = ":4000";

/// Timeout for resolving one host name. The ticket's addresses may work without it.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(6);

/// A secret that admits new nodes to a mesh. Anyone with the text can use it, so treat it like a password.
///
/// ```
/// use macula_trust::{Ticket, TicketTextError};
///
/// let text = "macula1mistyped22222222222222222222222222222222222222222222";
/// assert!(Ticket::is_meant(text) && !Ticket::is_meant("192.168.1.10:4000"));
/// assert_eq!(text.parse::<Ticket>(), Err(TicketTextError::Damaged));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Ticket {
    secret: [u8; SECRET_BYTES],
    issuer: Contact,
    hosts: Vec<String>,
}

/// An error from parsing a [`Ticket`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TicketTextError {
    /// The text does not start with the ticket prefix.
    #[error("not a ticket: tickets begin with `{PREFIX}`")]
    Other,
    /// Characters are missing or wrong.
    #[error(
        "the ticket is mistyped or cut short: copy all of what `macula_ctl invite` printed, and no other words"
    )]
    Damaged,
    /// The ticket's version is newer than this release supports.
    #[error("the ticket is from a newer release of Macula: upgrade this node")]
    Newer,
}

impl Ticket {
    /// Generates a random ticket for `issuer`, with as many of `addrs` as fit. `relays` are those among them
    /// that belong to other members.
    pub(crate) fn new(issuer: NodeId, addrs: &[SocketAddr], relays: &[SocketAddr]) -> Self {
        Self {
            secret: rand::random(),
            issuer: Contact { id: issuer, addrs: select_addrs(addrs, relays) },
            hosts: Vec::new(),
        }
    }

    /// Adds as many of `hosts`, each of the form `name:port`, as fit.
    pub(crate) fn with_hosts(mut self, hosts: Vec<String>) -> Self {
        for host in hosts {
            let bytes: usize = self.hosts.iter().map(String::len).sum();
            if bytes == 0 || bytes + host.len() <= HOSTS_BYTES_MAX {
                self.hosts.push(host);
            }
        }
        self
    }

    /// Returns the issuer with the current addresses of the host names, followed by those in the ticket.
    pub(crate) async fn resolve_issuer(&self) -> Contact {
        let mut addrs = Vec::new();
        for host in &self.hosts {
            let Ok(Ok(found)) = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(host)).await
            else {
                tracing::info!(%host, "could not resolve a host name in the ticket");
                continue;
            };
            let found: Vec<_> = found.take(CONTACT_ADDRS_MAX).collect();
            remember_host_name(host.rsplit_once(':').map_or(host, |(name, _)| name), &found);
            addrs.extend(found);
        }
        addrs.extend(&self.issuer.addrs);
        let mut seen = HashSet::new();
        addrs.retain(|addr| seen.insert(*addr));
        Contact { id: self.issuer.id, addrs }
    }

    /// Returns a copy with the issuer's addresses and host names replaced by `addrs`. The size limit on addresses
    /// does not apply.
    pub(crate) fn with_addrs(&self, addrs: Vec<SocketAddr>) -> Self {
        Self { secret: self.secret, issuer: Contact { id: self.issuer.id, addrs }, hosts: Vec::new() }
    }

    /// Returns whether `text` looks like a ticket, even a damaged one, rather than an address.
    pub fn is_meant(text: &str) -> bool {
        let bare = normalize(text);
        let has_prefix = bare.starts_with(NAME) && bare.len() >= CHARS_MIN;
        has_prefix && (!text.contains([':', '.']) || text.parse::<Self>().is_ok())
            || find_ticket(text).is_some()
    }

    /// Replaces every ticket in `text` with `[ticket]`, including damaged and line-wrapped ones.
    ///
    /// ```
    /// use macula_trust::Ticket;
    ///
    /// let message = "cannot open `macula1abcdefghijklmnopqrstuvwxyz234567`";
    /// assert_eq!(Ticket::redact(message), "cannot open `[ticket]`");
    /// ```
    pub fn redact(text: &str) -> Cow<'_, str> {
        let mut redacted = String::new();
        let mut rest = text;
        while let Some(ticket) = find_ticket(rest) {
            redacted.push_str(&rest[..ticket.start]);
            redacted.push_str(REDACTED);
            rest = &rest[ticket.end..];
        }
        if redacted.is_empty() { text.into() } else { (redacted + rest).into() }
    }

    /// Returns the id of the node that issued the ticket, and addresses that lead to it. If that node is
    /// behind a NAT, some of the addresses belong to its relays.
    pub const fn issuer(&self) -> &Contact {
        &self.issuer
    }

    /// Returns the host names that lead to the issuer or its relays, each as `name:port`.
    pub fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// Returns whether any of the ticket's addresses can be routed on the internet.
    pub fn has_public_addr(&self) -> bool {
        self.issuer.addrs.iter().any(|addr| is_global(addr.ip()))
    }

    /// Returns the id under which the issuer records the ticket.
    pub fn id(&self) -> NodeId {
        self.key().node_id()
    }

    /// Derives the key that authenticates the ticket's holder to the issuer.
    pub(crate) fn key(&self) -> SecretKey {
        let seed = Sha256::new().chain_update(b"macula/1 ticket").chain_update(self.secret);
        SecretKey::from_seed(seed.finalize().into())
    }
}

/// Formats the full ticket, including its secret.
impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = [&self.secret[..], self.issuer.id.as_bytes()].concat();
        self.issuer
            .addrs
            .iter()
            .chain(&encode_hosts(&self.hosts))
            .for_each(|addr| bytes.extend(encode_addr(addr)));
        let check = Sha256::digest(&bytes);
        bytes.extend_from_slice(&check[..CHECK_BYTES]);
        write!(f, "{PREFIX}{}", BASE32_NOPAD.encode(&bytes).to_ascii_lowercase())
    }
}

/// Omits the ticket's secret from the output.
impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ticket({} of {})", self.id().short(), self.issuer.id.short())
    }
}

impl FromStr for Ticket {
    type Err = TicketTextError;

    /// Parses a ticket. Ignores case, white space and punctuation, such as the quotes, line breaks and `>`
    /// that mail clients add.
    fn from_str(text: &str) -> Result<Self, TicketTextError> {
        let text = normalize(text);
        let Some(body) = text.strip_prefix(PREFIX) else {
            let version = text.strip_prefix(NAME).and_then(|rest| rest.chars().next());
            let is_newer = version.is_some_and(|version| version.is_ascii_digit());
            return Err(match is_newer {
                true => TicketTextError::Newer,
                false if text.contains(PREFIX) => TicketTextError::Damaged,
                false => TicketTextError::Other,
            });
        };
        let bytes = BASE32_NOPAD.decode(body.to_ascii_uppercase().as_bytes());
        bytes.ok().and_then(|bytes| decode(&bytes)).ok_or(TicketTextError::Damaged)
    }
}

/// Selects the addresses that fit in a ticket, and keeps their order.
///
/// Two relays, one public and one private address come before all others, since each works in a different
/// situation. IPv4 is preferred, because it is shorter and more networks have it.
fn select_addrs(addrs: &[SocketAddr], relays: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut sorted = addrs.to_vec();
    macula_proto::sort::by_key(&mut sorted, SocketAddr::is_ipv6);
    let (relays, own): (Vec<SocketAddr>, Vec<_>) = sorted.iter().partition(|addr| relays.contains(addr));
    let (public, private): (Vec<SocketAddr>, Vec<_>) = own.iter().partition(|addr| is_global(addr.ip()));
    let mut essential: Vec<_> =
        [relays.first(), public.first(), private.first(), relays.get(1)].into_iter().flatten().collect();
    // The first is the most likely to work from anywhere. Of the others, as many as possible should fit.
    if let Some((_, others)) = essential.split_first_mut() {
        macula_proto::sort::by_key(others, |addr| addr.is_ipv6());
    }
    let mut room = ADDRS_BYTES_MAX;
    let mut selected = Vec::new();
    for addr in essential.into_iter().chain(addrs) {
        if let Some(rest) = room.checked_sub(encode_addr(addr).len()).filter(|_| !selected.contains(addr)) {
            room = rest;
            selected.push(*addr);
        }
    }
    addrs.iter().filter(|addr| selected.contains(addr)).copied().collect()
}

fn normalize(text: &str) -> String {
    text.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
}

fn decode(bytes: &[u8]) -> Option<Ticket> {
    let (bytes, check) = bytes.split_last_chunk::<CHECK_BYTES>()?;
    if Sha256::digest(bytes)[..CHECK_BYTES] != *check {
        return None;
    }
    let (secret, rest) = bytes.split_first_chunk::<SECRET_BYTES>()?;
    let (id, mut rest) = rest.split_first_chunk::<ID_BYTES>()?;
    let mut addrs = Vec::new();
    let mut hosts = Vec::new();
    while !rest.is_empty() {
        let (addr, after) = decode_addr(rest)?;
        match addr {
            SocketAddr::V6(part) if part.port() == 0 && part.ip().octets()[0] == HOST_PART_MARK => {
                hosts.extend_from_slice(&part.ip().octets()[1..]);
            }
            _ => addrs.push(addr),
        }
        rest = after;
    }
    Some(Ticket {
        secret: *secret,
        issuer: Contact { id: NodeId::from_bytes(*id), addrs },
        hosts: decode_hosts(&hosts)?,
    })
}

/// Joins the host names with commas, and splits the text into addresses. The last is padded with zeros.
fn encode_hosts(hosts: &[String]) -> Vec<SocketAddr> {
    let hosts: Vec<&str> = hosts.iter().map(|host| host.strip_suffix(DEFAULT_PORT).unwrap_or(host)).collect();
    let encode = |part: &[u8]| {
        let mut ip = [0; 1 + HOST_PART_BYTES];
        ip[0] = HOST_PART_MARK;
        ip[1..=part.len()].copy_from_slice(part);
        SocketAddr::new(ip.into(), 0)
    };
    hosts.join(",").as_bytes().chunks(HOST_PART_BYTES).map(encode).collect()
}

fn decode_hosts(bytes: &[u8]) -> Option<Vec<String>> {
    let text = str::from_utf8(bytes).ok()?.trim_end_matches('\0');
    let with_port =
        |host: &str| if host.contains(':') { host.to_owned() } else { format!("{host}{DEFAULT_PORT}") };
    let hosts = text.split_terminator(',').take(CONTACT_ADDRS_MAX).map(with_port);
    text.bytes().all(|byte| byte.is_ascii_graphic()).then(|| hosts.collect())
}

/// Encodes the address family, the IP address and the port.
fn encode_addr(addr: &SocketAddr) -> Vec<u8> {
    let mut bytes = match addr.ip() {
        IpAddr::V4(ip) => [&[4][..], &ip.octets()].concat(),
        IpAddr::V6(ip) => [&[6][..], &ip.octets()].concat(),
    };
    bytes.extend(addr.port().to_be_bytes());
    bytes
}

fn decode_addr(bytes: &[u8]) -> Option<(SocketAddr, &[u8])> {
    let (family, rest) = bytes.split_first()?;
    let (ip, rest): (IpAddr, _) = match family {
        4 => rest.split_first_chunk::<4>().map(|(ip, rest)| ((*ip).into(), rest))?,
        6 => rest.split_first_chunk::<16>().map(|(ip, rest)| ((*ip).into(), rest))?,
        _ => return None,
    };
    let (port, rest) = rest.split_first_chunk::<2>()?;
    Some((SocketAddr::new(ip, u16::from_be_bytes(*port)), rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ticket(addrs: &[&str]) -> Ticket {
        Ticket::new(NodeId::from_bytes([7; 32]), &parsed(addrs), &[])
    }

    fn parsed(addrs: &[&str]) -> Vec<SocketAddr> {
        addrs.iter().map(|addr| addr.parse().unwrap()).collect()
    }

    #[test]
    fn each_kind_of_address_gets_room() {
        let public = ["[2001:db8::1]:1", "[2001:db8::2]:1"];
        let private = ["[fd00::1]:1", "192.168.1.10:1", "172.17.0.1:1"];
        let select = |relays: [&str; 2]| {
            select_addrs(&parsed(&[&public[..], &relays, &private].concat()), &parsed(&relays))
        };
        let v4 = ["198.51.100.1:1", "198.51.100.2:1"];
        let v6 = ["[2001:db8:1::1]:1", "[2001:db8:1::2]:1"];
        assert_eq!(select(v4), parsed(&[public[0], v4[0], v4[1], private[1]]));
        assert_eq!(select(v6), parsed(&[v6[0], private[1], private[2]]));
        assert!(ticket(&v4).has_public_addr() && !ticket(&private).has_public_addr());
    }

    #[test]
    fn ticket_fits_two_lines_and_round_trips() {
        let many = ["192.0.2.1:4000", "[2001:db8::1]:4000", "[2001:db8::2]:4000", "10.0.0.7:65535"];
        let ticket = ticket(&many);
        let text = ticket.to_string();
        assert!(text.len() <= 160 && text.bytes().all(|byte| byte.is_ascii_alphanumeric()), "{text}");
        assert_eq!(text.parse(), Ok(ticket.clone()));
        assert_eq!(ticket.issuer().addrs.len(), 3, "one address does not fit");
        let wrapped = format!("\u{feff} {}\r\n{} ", text[..80].to_uppercase(), &text[80..]);
        assert_eq!(wrapped.parse(), Ok(ticket.clone()));
        assert!(Ticket::is_meant(&wrapped) && !format!("{ticket:?}").contains(&text[8..20]));
    }

    #[test]
    fn host_names_round_trip_as_addresses_that_cannot_be_dialled() {
        let longest = format!("{}:65535", vec!["a".repeat(62); 4].join("."));
        let lists = [vec!["hub.example.org:4000"], vec!["a:1", "b.example:4000"], vec![&longest, "a:1"]];
        for (hosts, kept) in lists.into_iter().zip([1, 2, 1]) {
            let ticket =
                ticket(&["192.0.2.1:4000"]).with_hosts(hosts.iter().map(ToString::to_string).collect());
            assert_eq!(ticket.hosts(), &hosts[..kept]);
            let text = ticket.to_string();
            assert_eq!(text.parse(), Ok(ticket.clone()));
            assert_eq!(Ticket::redact(&text), REDACTED);
            assert_eq!(Ticket::redact(&text[7..]), REDACTED);
            assert!(
                encode_hosts(ticket.hosts()).iter().all(|addr| addr.port() == 0 && addr.ip().is_multicast())
            );
        }
    }

    #[tokio::test]
    async fn host_names_are_resolved_and_tried_first() {
        let issuer =
            ticket(&["192.0.2.1:4000"]).with_hosts(vec!["localhost:7".into()]).resolve_issuer().await;
        assert!(issuer.addrs[0].ip().is_loopback() && issuer.addrs[0].port() == 7, "{issuer:?}");
        assert_eq!(issuer.addrs.last(), parsed(&["192.0.2.1:4000"]).last());
    }

    #[test]
    fn parse_errors_are_distinguished() {
        let text = ticket(&["192.0.2.1:4000"]).to_string();
        assert_eq!("192.0.2.1:4000".parse::<Ticket>(), Err(TicketTextError::Other));
        assert_eq!(text[1..].parse::<Ticket>(), Err(TicketTextError::Other));
        assert_eq!(text[..text.len() - 1].parse::<Ticket>(), Err(TicketTextError::Damaged));
        assert_eq!(text.replace(PREFIX, "macula9").parse::<Ticket>(), Err(TicketTextError::Newer));
        for address in ["macula1:4000", "macula1", "macula1.example.org", "maculahost"] {
            assert!(!Ticket::is_meant(address), "{address}");
        }
    }

    /// Returns `text` as mangled by mail clients, chats and shells.
    fn pasted(text: &str) -> Vec<String> {
        let wrapped = |width: usize, between: &str| {
            let lines: Vec<_> = text.as_bytes().chunks(width).map(String::from_utf8_lossy).collect();
            lines.join(between)
        };
        let around =
            [("\"", "\""), ("“", "”."), ("`", "`"), ("<", ">,"), ("(", ")."), ("**", "**"), ("", ":")];
        let mut all: Vec<_> = around.iter().map(|(before, after)| format!("{before}{text}{after}")).collect();
        all.extend([format!("> {}", wrapped(72, "\n> ")), format!(">> «{}».", wrapped(20, "\r\n>> "))]);
        all.extend([wrapped(76, "=\r\n"), wrapped(60, " "), text.to_uppercase()]);
        all
    }

    #[test]
    fn pasted_ticket_is_parsed_and_redacted() {
        let ticket = ticket(&["192.0.2.1:4000"]);
        let text = ticket.to_string();
        for pasted in pasted(&text) {
            assert_eq!(pasted.parse(), Ok(ticket.clone()), "{pasted}");
            assert!(Ticket::is_meant(&pasted), "{pasted}");
            for shown in [pasted.clone(), format!("{pasted:?}")] {
                assert_eq!(normalize(&Ticket::redact(&shown)), "ticket", "{shown}");
            }
        }
    }

    #[test]
    fn damaged_ticket_is_redacted_but_other_text_is_not() {
        let text = format!("macula1{}", "qx7hrw3nkd5zmvt2".repeat(6));
        let with_words = format!("192.0.2.1:4000,{text}");
        assert_eq!(with_words.parse::<Ticket>(), Err(TicketTextError::Damaged));
        for damaged in [&text[1..], &text[7..], &text[..33], &text.replace("hrw", "h0w"), &with_words] {
            assert!(Ticket::is_meant(damaged), "{damaged}");
            assert!(!Ticket::redact(damaged).contains("nkd5"), "{damaged}");
        }
        let id = NodeId::from_bytes([7; 32]);
        for other in [
            "macula1.macula-headless.production.svc.cluster.local:4000",
            &format!("node macula1 {id} is unreachable: see macula1\nunauthenticated connections"),
            &"2a3b4c5d6e7f".repeat(6),
        ] {
            assert!(!Ticket::is_meant(other), "{other}");
            assert_eq!(Ticket::redact(other), other);
        }
    }

    proptest! {
        #[test]
        fn redacting_never_panics(text in "(macula1|[a-z2-7]{9}|\\PC|\n|> ){0,40}") {
            let _ = Ticket::redact(&text);
        }

        #[test]
        fn one_wrong_character_is_detected(at in 7usize..100, to in "[a-z2-7]") {
            let text = ticket(&["192.0.2.1:4000"]).to_string();
            let mut wrong = text.clone();
            wrong.replace_range(at..=at, &to);
            prop_assume!(wrong != text);
            prop_assert_eq!(wrong.parse::<Ticket>(), Err(TicketTextError::Damaged));
        }

        #[test]
        fn garbage_is_rejected(text in "macula1[a-z2-7]{0,200}") {
            prop_assert!(text.parse::<Ticket>().is_err());
        }
    }
}
