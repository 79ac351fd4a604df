//! A member's position in the network, which it publishes in a reserved tag.
//!
//! It is a tag rather than a field of the member, because nodes of every release forward tags unchanged.

use std::fmt;
use std::net::IpAddr;

use crate::NodeId;

/// The reserved member tag that carries a [`NetworkInfo`]. Releases that cannot use relays do not publish it.
pub const NETWORK_TAG: &str = "@net";

/// Maximum number of relays that are read from a tag.
const RELAYS_MAX: usize = 3;

/// The first eight bytes of a node id, used where a whole id does not fit.
///
/// A prefix only selects a route. The TLS handshake still authenticates the whole id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IdPrefix(pub u64);

impl From<NodeId> for IdPrefix {
    fn from(id: NodeId) -> Self {
        Self(u64::from_be_bytes(std::array::from_fn(|i| id.as_bytes()[i])))
    }
}

impl fmt::Debug for IdPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IdPrefix({:016x})", self.0)
    }
}

/// Whether a node receives packets from hosts that it has not contacted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Reachability {
    /// Reachable as far as is known, but not tested from the internet. Every node of a mesh on one LAN or VPN
    /// has this state.
    #[default]
    Local,
    /// Reachable from the internet.
    Public,
    /// Behind a NAT or a firewall, so other members first contact it through a relay.
    Private,
}

impl Reachability {
    /// Returns `local`, `public` or `private`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Public => "public",
            Self::Private => "private",
        }
    }
}

impl fmt::Display for Reachability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The information that other members need to reach a node and to assign roles to it.
///
/// The text form is a list of words. Unknown words are ignored, so that later releases can add some.
///
/// ```
/// use macula_proto::{IdPrefix, NetworkInfo, Reachability};
///
/// let text = "private site=198.51.100.20 via=00000000000000ff";
/// let info = NetworkInfo::from_tag(text);
/// assert_eq!((info.reachability, &info.relays[..]), (Reachability::Private, &[IdPrefix(255)][..]));
/// assert_eq!(info.to_string(), text);
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct NetworkInfo {
    /// Whether the node accepts unsolicited packets.
    pub reachability: Reachability,
    /// Whether the node offers to relay for other members.
    pub is_relay: bool,
    /// Whether the node pays for its traffic, so that it should take a role only if no other node can.
    pub is_metered: bool,
    /// Whether other private nodes probably need a relay to reach the node, because its NAT changes ports or its
    /// network blocks UDP.
    pub is_relayed: bool,
    /// The external address of the node's NAT, or the /64 prefix of its firewalled IPv6 network. Nodes with
    /// the same site share an uplink.
    pub site: Option<IpAddr>,
    /// The relays through which the node can be reached.
    pub relays: Vec<IdPrefix>,
}

impl NetworkInfo {
    /// Parses the value of a [`NETWORK_TAG`].
    pub fn from_tag(value: &str) -> Self {
        let mut info = Self::default();
        for word in value.split(' ') {
            match word.split_once('=').unwrap_or((word, "")) {
                ("public", _) => info.reachability = Reachability::Public,
                ("private", _) => info.reachability = Reachability::Private,
                ("relay", _) => info.is_relay = true,
                ("metered", _) => info.is_metered = true,
                ("relayed", _) => info.is_relayed = true,
                ("site", ip) => info.site = ip.parse().ok(),
                ("via", list) => {
                    let prefixes = list.split(',').filter_map(|hex| u64::from_str_radix(hex, 16).ok());
                    info.relays = prefixes.map(IdPrefix).take(RELAYS_MAX).collect();
                }
                _ => {}
            }
        }
        info
    }

    /// Returns whether the node is behind a NAT or a firewall.
    pub fn is_private(&self) -> bool {
        self.reachability == Reachability::Private
    }
}

impl fmt::Display for NetworkInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reachability.as_str())?;
        if self.is_relay {
            f.write_str(" relay")?;
        }
        if self.is_metered {
            f.write_str(" metered")?;
        }
        if self.is_relayed {
            f.write_str(" relayed")?;
        }
        if let Some(site) = self.site {
            write!(f, " site={site}")?;
        }
        for (index, relay) in self.relays.iter().enumerate() {
            write!(f, "{}{:016x}", if index == 0 { " via=" } else { "," }, relay.0)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_malformed_words_are_ignored() {
        let info = NetworkInfo::from_tag("public solar=yes relay site=nowhere via=1,zz,2,3,4");
        let relays = [1, 2, 3].map(IdPrefix).to_vec();
        assert_eq!(
            info,
            NetworkInfo {
                reachability: Reachability::Public,
                is_relay: true,
                relays,
                ..NetworkInfo::default()
            }
        );
        assert_eq!(NetworkInfo::from_tag(&info.to_string()), info);
        assert_eq!(NetworkInfo::from_tag(""), NetworkInfo::default());
    }
}
