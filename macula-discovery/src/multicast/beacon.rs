//! The wire format of multicast beacons, and the scopes that determine which nodes respond to them.
//!
//! ```text
//!   "macula" 0 1 │ instance (8) │ port (2) │ flags (1) │ scope count (1) │ scopes (8 each) │ extensions
//! ```
//!
//! Beacons are unsigned. A receiver uses a beacon only to dial its sender, which is then authenticated in the
//! handshake. An eavesdropper learns that a node exists, and can test guessed realm names against the scopes
//! in its beacon.

use macula_proto::{Key, Realm};

/// Magic bytes at the start of a beacon. The last byte is the format version.
const MAGIC: [u8; 8] = *b"macula\0\x01";

/// Length of a beacon without scopes.
const FIXED_BYTES: usize = 20;

/// Maximum number of scopes in a beacon. Further scopes are omitted.
const SCOPES_MAX: usize = 32;

/// Size of the receive buffer.
pub(super) const BEACON_BYTES_MAX: usize = 1_024;

/// A hash of the settings that nodes must share. Nodes with a common scope try to join each other.
pub type Scope = [u8; 8];

/// A multicast datagram that announces a node, or asks nodes to announce themselves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Beacon {
    /// The sender's process instance id, which receivers use to check whether it is already a member of their
    /// mesh.
    pub instance: u64,
    /// The sender's UDP port. Its IP address is the source address of the datagram.
    pub port: u16,
    /// Whether the sender knows no other member and is waiting for a reply.
    pub is_alone: bool,
    /// Whether this is a query, which asks nodes to reply without announcing the sender as a node.
    pub is_query: bool,
    /// Hashes that identify the sender's mesh, at most 32.
    pub scopes: Vec<Scope>,
}

impl Beacon {
    /// Encodes the beacon.
    pub fn encode(&self) -> Vec<u8> {
        let scopes = &self.scopes[..self.scopes.len().min(SCOPES_MAX)];
        let mut bytes = Vec::with_capacity(FIXED_BYTES + size_of_val(scopes));
        bytes.extend(MAGIC);
        bytes.extend(self.instance.to_be_bytes());
        bytes.extend(self.port.to_be_bytes());
        bytes.extend([u8::from(self.is_alone) | (u8::from(self.is_query) << 1), scopes.len() as u8]);
        bytes.extend(scopes.as_flattened());
        bytes
    }

    /// Decodes a beacon. Returns `None` if it is malformed or has another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (magic, rest) = bytes.split_first_chunk::<8>()?;
        let (instance, rest) = rest.split_first_chunk::<8>()?;
        let (port, rest) = rest.split_first_chunk::<2>()?;
        let ([flags, count], rest) = rest.split_first_chunk::<2>()?;
        let scopes = rest.as_chunks::<8>().0.get(..usize::from(*count))?;
        let port = u16::from_be_bytes(*port);
        (*magic == MAGIC && port != 0 && scopes.len() <= SCOPES_MAX).then(|| Self {
            instance: u64::from_be_bytes(*instance),
            port,
            is_alone: flags & 1 != 0,
            is_query: flags & 2 != 0,
            scopes: scopes.to_vec(),
        })
    }
}

/// Computes a node's scopes. There is one scope for each combination of ALPN protocol and certificate
/// authority. An open mesh has no authority, so its realms are used instead.
///
/// Nodes with a common scope accept each other as long as their certificates are valid. `user` is also
/// hashed, to restrict discovery to one user's nodes.
pub(super) fn scopes(alpn: &[String], realms: &[Realm], authorities: &[[u8; 32]], user: &str) -> Vec<Scope> {
    let of_authority = |authority: &[u8; 32]| (Realm::default(), Key::from_bytes(*authority).to_string());
    let meshes: Vec<(Realm, String)> = match authorities {
        [] => realms.iter().map(|realm| (realm.clone(), String::new())).collect(),
        authorities => authorities.iter().map(of_authority).collect(),
    };
    let scope = |protocol: &String, (realm, authority): &(Realm, String)| {
        let key = Key::derive("beacon", realm, &[protocol, authority, user].join("\n"));
        let mut scope = Scope::default();
        scope.copy_from_slice(&key.as_bytes()[..size_of::<Scope>()]);
        scope
    };
    let all = alpn.iter().flat_map(|protocol| meshes.iter().map(move |mesh| scope(protocol, mesh)));
    all.take(SCOPES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn beacon(scopes: usize) -> Beacon {
        let scopes = (0..scopes).map(|n| [n as u8; 8]).collect();
        Beacon { instance: 0x0102_0304_0506_0708, port: 4000, is_alone: true, is_query: false, scopes }
    }

    #[test]
    fn encoding_is_stable_and_extensible() {
        let mut bytes = beacon(2).encode();
        let expected =
            [&b"macula\0\x01\x01\x02\x03\x04\x05\x06\x07\x08\x0f\xa0\x01\x02"[..], &[0; 8], &[1; 8]].concat();
        assert_eq!(bytes, expected);
        bytes.extend(b"of a later version");
        assert_eq!(Beacon::decode(&bytes), Some(beacon(2)));
        assert_eq!(Beacon::decode(&expected[..expected.len() - 1]), None, "truncated");
        assert_eq!(Beacon::decode(&Beacon { port: 0, ..beacon(1) }.encode()), None);
        let query = Beacon { is_alone: false, is_query: true, ..beacon(1) };
        assert_eq!(Beacon::decode(&query.encode()), Some(query));
        assert_eq!(Beacon::decode(&beacon(100).encode()), Some(beacon(SCOPES_MAX)));
        assert!(beacon(SCOPES_MAX).encode().len() < BEACON_BYTES_MAX);
    }

    #[test]
    fn compatible_nodes_share_a_scope() {
        let realm = |name: &str| name.parse::<Realm>().unwrap();
        let of = |alpn: &str, realms: &[&str], authorities: &[[u8; 32]], user: &str| {
            let realms: Vec<_> = realms.iter().map(|name| realm(name)).collect();
            scopes(&[alpn.into()], &realms, authorities, user)
        };
        let overlap = |one: &[Scope], other: &[Scope]| one.iter().any(|scope| other.contains(scope));
        let node = of("macula/1", &["home", "default"], &[], "");
        assert!(overlap(&node, &of("macula/1", &["garden", "home"], &[], "")));
        for other in [
            of("macula/1", &["garden"], &[], ""),
            of("other/1", &["home"], &[], ""),
            of("macula/1", &["home"], &[], "another user"),
            of("macula/1", &["home"], &[[1; 32]], ""),
        ] {
            assert!(!overlap(&node, &other), "{other:?}");
        }
        let renewed = of("macula/1", &["home"], &[[1; 32], [2; 32]], "");
        assert!(overlap(&renewed, &of("macula/1", &["garden"], &[[2; 32]], "")));
    }

    proptest! {
        #[test]
        fn parsed_values_round_trip(rest: Vec<u8>) {
            if let Some(beacon) = Beacon::decode(&[&MAGIC[..], &rest].concat()) {
                prop_assert_eq!(Beacon::decode(&beacon.encode()), Some(beacon));
            }
        }
    }
}
