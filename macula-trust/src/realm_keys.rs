//! Realm keys, which encrypt ("seal") directory records, because the nodes that store a record may belong to
//! other realms.
//!
//! A node receives the keys of its realms with each certificate. Sealing starts once the mesh is closed,
//! since until then some members may have no certificate and no keys.
//!
//! A realm's key is derived from the authority's key and a key number that the authority can increment. When
//! either changes, nodes receive both the old and the new key with their next certificate, and keep sealing
//! with the old one for a while. All members can therefore read each other's records, in whatever order they
//! renew.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use arc_swap::ArcSwap;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use macula_proto::{Key, Realm};
use macula_transport::{Authority, Claims, RealmKey};

/// Maximum number of keys retained per realm. Older keys are needed to decrypt older records.
const KEYS_MAX: usize = 6;

/// Delay between incrementing the key number and sealing with the new keys, so that members can fetch them.
pub(crate) const KEY_TRANSITION_MS: u64 = 10 * 60 * 1_000;

/// The realm keys delivered with a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IssuedKeys {
    /// Key number of the newest keys.
    pub(crate) number: u64,
    /// The keys of each realm in the certificate, newest first.
    pub(crate) realms: Vec<(Realm, Vec<RealmKey>)>,
}

impl IssuedKeys {
    /// Derives the keys for the realms in `claims`. `sources` lists authorities with their key numbers,
    /// newest first.
    pub(crate) fn of(claims: &Claims, sources: &[(&Authority, u64)]) -> Self {
        let keys =
            |realm| sources.iter().map(|(authority, number)| authority.realm_key(realm, *number)).collect();
        let realms = claims.realms.iter().flatten().map(|realm| (realm.clone(), keys(realm))).collect();
        Self { number: sources.first().map_or(0, |(_, number)| *number), realms }
    }

    /// Encodes the keys for the `Certified` message in `mesh.proto`.
    pub(crate) fn to_wire(&self) -> Vec<Bytes> {
        let joined = |keys: &Vec<RealmKey>| keys.iter().flat_map(|key| *key.as_bytes()).collect();
        self.realms.iter().map(|(_, keys)| joined(keys)).collect()
    }

    /// Decodes the keys delivered with a certificate that has `claims`.
    pub(crate) fn from_wire(claims: &Claims, number: u64, keys: &[Bytes]) -> Self {
        let split = |joined: &Bytes| {
            let (keys, _) = joined.as_chunks::<32>();
            keys.iter().take(KEYS_MAX).map(|key| RealmKey::from_bytes(*key)).collect()
        };
        let realms = claims.realms.iter().flatten().cloned().zip(keys.iter().map(split)).collect();
        Self { number, realms }
    }
}

/// A node's keys for each of its realms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRing {
    /// Key number of the newest keys.
    number: u64,
    realms: BTreeMap<Realm, Keys>,
}

/// The keys of one realm, newest first. All of them are tried when decrypting a record.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Keys {
    all: Vec<RealmKey>,
    /// Number of keys that came with the current certificate. The rest came with earlier ones.
    current: usize,
}

impl KeyRing {
    /// Returns whether the key ring is older than key number `number`, or has no keys for one of the realms
    /// in `certificate`.
    pub(crate) fn lacks(&self, number: u64, certificate: &Claims) -> bool {
        let mut realms = certificate.realms.iter().flatten();
        realms.any(|realm| self.number < number || !self.realms.contains_key(realm))
    }

    /// Adds the keys delivered with a new certificate.
    pub(crate) fn renew(&mut self, issued: IssuedKeys) {
        self.number = issued.number;
        let former = std::mem::take(&mut self.realms);
        for (realm, mut all) in issued.realms.into_iter().filter(|(_, keys)| !keys.is_empty()) {
            let current = all.len();
            for key in former.get(&realm).into_iter().flat_map(|keys| &keys.all) {
                if !all.contains(key) {
                    all.push(key.clone());
                }
            }
            all.truncate(KEYS_MAX.max(current));
            self.realms.insert(realm, Keys { all, current });
        }
    }

    /// Formats the key number, followed by one line per realm with its name, the number of current keys, and
    /// the keys in hexadecimal.
    pub fn to_text(&self) -> String {
        let mut text = format!("{}\n", self.number);
        for (realm, Keys { all, current }) in &self.realms {
            let keys: Vec<String> = all.iter().map(|key| HEXLOWER.encode(key.as_bytes())).collect();
            let _ = writeln!(text, "{realm} {current} {}", keys.join(" "));
        }
        text
    }

    /// Parses the output of [`to_text`](Self::to_text).
    pub fn from_text(text: &str) -> Option<Self> {
        let key = |word: &str| {
            let bytes = HEXLOWER.decode(word.as_bytes()).ok()?;
            Some(RealmKey::from_bytes(bytes.try_into().ok()?))
        };
        let line = |line: &str| {
            let mut words = line.split(' ');
            let realm = words.next()?.parse().ok()?;
            let current = words.next()?.parse().ok()?;
            let all: Vec<RealmKey> = words.map(key).collect::<Option<_>>()?;
            (1..=all.len()).contains(&current).then_some((realm, Keys { all, current }))
        };
        let (number, realms) = text.split_once('\n')?;
        Some(Self { number: number.parse().ok()?, realms: realms.lines().map(line).collect::<Option<_>>()? })
    }
}

/// The key that a node uses to seal directory records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Sealing {
    /// No key, because the mesh is open.
    #[default]
    Off,
    /// The newest key. Used when no key change is in progress, or this node has not received the new keys
    /// yet.
    Newest,
    /// The previous key, because some members may not have received the new one.
    Former,
}

/// Seals and opens directory records with the active realm keys.
#[derive(Default)]
pub(crate) struct RealmSealer {
    in_force: ArcSwap<(KeyRing, Sealing)>,
    /// Incremented whenever the keys or the mode change.
    generation: AtomicU64,
}

impl RealmSealer {
    pub(crate) fn ring(&self) -> KeyRing {
        self.in_force.load().0.clone()
    }

    /// Replaces the keys and the sealing mode. Returns whether either changed.
    pub(crate) fn use_keys(&self, ring: KeyRing, sealing: Sealing) -> bool {
        let next = (ring, sealing);
        let is_new = **self.in_force.load() != next;
        if is_new {
            self.in_force.store(Arc::new(next));
            self.generation.fetch_add(1, SeqCst);
        }
        is_new
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(SeqCst)
    }

    /// See [`Gate::seal`](macula_proto::Gate::seal).
    pub(crate) fn seal(&self, realm: &Realm, key: &Key, value: Bytes) -> Bytes {
        let in_force = self.in_force.load();
        let (ring, sealing) = &**in_force;
        let own = ring.realms.get(realm).and_then(|Keys { all, current }| match sealing {
            // An empty value withdraws a record and contains nothing secret, so it is not sealed.
            _ if value.is_empty() => None,
            Sealing::Off => None,
            Sealing::Newest => all.first(),
            Sealing::Former => all.get(current - 1),
        });
        own.map_or(value.clone(), |own| own.seal(key, &value))
    }

    /// See [`Gate::unseal`](macula_proto::Gate::unseal).
    pub(crate) fn unseal(&self, realm: &Realm, key: &Key, value: &Bytes) -> Option<Bytes> {
        if !RealmKey::is_sealed(value) {
            return Some(value.clone());
        }
        self.in_force.load().0.realms.get(realm)?.all.iter().find_map(|own| own.open(key, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u8) -> RealmKey {
        RealmKey::from_bytes([n; 32])
    }

    fn issued(keys: &[u8]) -> IssuedKeys {
        let realms = vec![("home".parse().unwrap(), keys.iter().copied().map(key).collect())];
        IssuedKeys { number: 0, realms }
    }

    #[test]
    fn keys_come_with_the_certificate_that_names_their_realms() {
        let former = Authority::generate("home");
        let current = Authority::generate("home");
        let realms = ["home", "work"].map(|name| name.parse().unwrap());
        let claims = Claims { realms: Some(realms.into()), ..Claims::default() };
        let issued = IssuedKeys::of(&claims, &[(&current, 7), (&former, 6)]);
        let [home, work] = &issued.realms[..] else { panic!("{issued:?}") };
        assert_eq!(home.1, [current.realm_key(&home.0, 7), former.realm_key(&home.0, 6)]);
        assert_ne!(home.1, work.1);
        assert_eq!(IssuedKeys::from_wire(&claims, 7, &issued.to_wire()), issued);
        assert!(IssuedKeys::of(&Claims::default(), &[(&current, 0)]).realms.is_empty());
        let short = IssuedKeys::from_wire(&claims, 0, &[Bytes::from_static(b"short")]);
        assert_eq!(short.realms, [(home.0.clone(), Vec::new())]);
    }

    /// Returns the sealer of a member that received these keys with successive certificates.
    fn member(certificates: &[&[u8]], sealing: Sealing) -> RealmSealer {
        let mut ring = KeyRing::default();
        certificates.iter().for_each(|keys| ring.renew(issued(keys)));
        let sealer = RealmSealer::default();
        assert!(sealer.use_keys(ring, sealing) && !sealer.use_keys(sealer.ring(), sealing));
        sealer
    }

    #[test]
    fn members_read_each_other_while_the_authority_is_replaced() {
        let place = Key::derive("topic", &Realm::default(), "a");
        let home = "home".parse::<Realm>().unwrap();
        let value = Bytes::from_static(b"secret");
        let late: &[&[u8]] = &[&[1]];
        let renewed: &[&[u8]] = &[&[1], &[2, 1]];
        let new: &[&[u8]] = &[&[2, 1]];
        let changed = [renewed, new].map(|member_of| member(member_of, Sealing::Former));
        // The second member has not renewed yet, and still has a key from an earlier key change.
        let replacing: Vec<RealmSealer> = [late, &[&[1, 0]]]
            .map(|member_of| member(member_of, Sealing::Newest))
            .into_iter()
            .chain(changed)
            .collect();
        // The former authority is retired, so new members never receive its key.
        let replaced: Vec<RealmSealer> =
            [renewed, new, &[&[2]]].map(|member_of| member(member_of, Sealing::Newest)).into();
        for members in [&replacing, &replaced] {
            for (from, to) in members.iter().flat_map(|from| members.iter().map(move |to| (from, to))) {
                let sealed = from.seal(&home, &place, value.clone());
                assert!(RealmKey::is_sealed(&sealed));
                assert_eq!(to.unseal(&home, &place, &sealed).as_ref(), Some(&value));
                assert_eq!(to.unseal(&Realm::default(), &place, &sealed), None);
            }
        }
        let open = member(new, Sealing::Off);
        assert_eq!(open.seal(&home, &place, value.clone()), value);
        assert_eq!(
            replaced[0].seal(&Realm::default(), &place, value.clone()),
            value,
            "the realm is not in the certificate"
        );
        assert_eq!(replaced[0].seal(&home, &place, Bytes::new()), Bytes::new());
    }

    #[test]
    fn key_ring_round_trips_and_is_bounded() {
        let mut ring = KeyRing::default();
        for n in 0..20 {
            ring.renew(issued(&[n]));
        }
        assert_eq!(ring.realms.values().next().unwrap().all[..2], [key(19), key(18)]);
        assert_eq!(KeyRing::from_text(&ring.to_text()), Some(ring.clone()));
        assert_eq!(ring.to_text().split(' ').count(), 2 + KEYS_MAX);
        for broken in ["", "x\n", "0\nhome 1 00", "0\nhome 1", "0\nHome 1\n", "0\nhome 1 xy\n"] {
            assert_eq!(KeyRing::from_text(broken), None, "{broken}");
        }
        ring.renew(IssuedKeys::default());
        assert_eq!(ring, KeyRing::default(), "the new certificate has no realms");
    }
}
