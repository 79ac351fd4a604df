//! The members through which a node finds its way back into the mesh, and whether it is cut off from them.
//! Performs no I/O.

use std::fmt;
use std::time::Duration;

use macula_proto::{Contact, NodeId, Timestamp};

use crate::{JoinError, Seed};

/// Maximum number of hubs that are remembered, and of other anchors. Each hub is probed during an outage.
pub(crate) const ANCHORS_MAX: usize = 4;

/// Time without a reachable hub after which a node is cut off. A change of path or relay takes less.
const GRACE: Duration = Duration::from_secs(2);

/// Replaces [`GRACE`] until a hub has been reached, since the first connection may need a tunnel.
const STARTUP_GRACE: Duration = Duration::from_secs(5);

/// A member that is remembered while it is down, and across restarts, because it is a hub or has a host name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Anchor {
    /// The member's id and last known addresses.
    pub contact: Contact,
    /// The member's name, for messages.
    pub name: Option<String>,
    /// The host names that the member advertises.
    pub hosts: Vec<Seed>,
    /// Whether the member connects this node's site to the rest of the mesh.
    pub is_hub: bool,
    /// Whether this node needed a tunnel to reach the member.
    pub is_tunnelled: bool,
}

impl Anchor {
    /// Creates an anchor that has no names and is not a hub.
    pub const fn new(contact: Contact) -> Self {
        Self { contact, name: None, hosts: Vec::new(), is_hub: false, is_tunnelled: false }
    }

    /// Returns whether `other` has taken over a host name or all addresses, as a rebuilt server does.
    fn is_replaced_by(&self, other: &Self) -> bool {
        let addrs = &self.contact.addrs;
        self.hosts.iter().any(|host| other.hosts.contains(host))
            || addrs.iter().all(|addr| other.contact.addrs.contains(addr))
    }
}

/// Formats the anchor as in `cloud (hub.example.org:4000)`.
impl fmt::Display for Anchor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name.clone().unwrap_or_else(|| self.contact.id.short()))?;
        match (self.hosts.first(), self.contact.addrs.first()) {
            (Some(host), _) => write!(f, " ({host})"),
            (None, Some(addr)) => write!(f, " ({addr})"),
            (None, None) => Ok(()),
        }
    }
}

/// The current state of an [`Anchor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AnchorStatus {
    /// The member answers.
    Reachable,
    /// The member does not answer, but is expected to return.
    Unreachable,
    /// The member has left for good, was revoked, or no longer leads out of this node's site.
    Obsolete,
}

/// An outage in which a node reaches none of the members that connect its site to the rest of the mesh.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CutOff {
    /// Time since the node noticed the outage, or since it started.
    pub duration: Duration,
    /// The members that the node is trying to reach.
    pub hubs: Vec<Anchor>,
    /// The error of the last attempt, if a hub's address answered it.
    pub refusal: Option<JoinError>,
}

impl CutOff {
    /// Advice to append to a message about the outage.
    pub const ADVICE: &str = "check this site's uplink, and that the server is running. The site keeps working \
                              locally, and reconnects by itself";
}

impl fmt::Display for CutOff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let duration = match self.duration.as_secs() {
            secs @ 0..120 => format!("{secs} s"),
            secs @ 120..7_200 => format!("{} min", secs / 60),
            secs => format!("{} h", secs / 3_600),
        };
        let hubs: Vec<String> = self.hubs.iter().map(ToString::to_string).collect();
        write!(
            f,
            "this node has been cut off from the mesh for {duration}, and cannot reach {}",
            hubs.join(" or ")
        )?;
        self.refusal.as_ref().map_or(Ok(()), |refusal| write!(f, ": {refusal}"))
    }
}

/// The state of a node's connection to its hubs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Uplink {
    /// The node has no hubs or needs none, or has not reached one yet.
    #[default]
    Unknown,
    Working,
    Lost {
        since: Timestamp,
    },
}

/// The remembered anchors, and the state of the uplink.
#[derive(Debug, Default)]
pub(super) struct Anchors {
    /// The hubs, followed by the others. Live members come first within each group.
    known: Vec<Anchor>,
    unreachable_since: Option<Timestamp>,
    uplink: Uplink,
    pub(super) refusal: Option<JoinError>,
}

impl Anchors {
    pub(super) fn all(&self) -> &[Anchor] {
        &self.known
    }

    pub(super) fn hubs(&self) -> impl Iterator<Item = &Anchor> {
        self.known.iter().filter(|anchor| anchor.is_hub)
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = &Seed> {
        self.known.iter().flat_map(|anchor| &anchor.hosts)
    }

    pub(super) const fn uplink(&self) -> Uplink {
        self.uplink
    }

    /// Merges the `live` anchors, best first, into the remembered ones. Returns whether these changed.
    pub(super) fn update(&mut self, mut live: Vec<Anchor>, status: impl Fn(NodeId) -> AnchorStatus) -> bool {
        let mut absent = Vec::new();
        for known in &self.known {
            let status = status(known.contact.id);
            match live.iter_mut().find(|anchor| anchor.contact.id == known.contact.id) {
                _ if status == AnchorStatus::Obsolete => {}
                Some(anchor) => {
                    // A server that has just restarted does not know yet that it is public.
                    anchor.is_hub |= known.is_hub;
                    anchor.is_tunnelled |= known.is_tunnelled && status != AnchorStatus::Reachable;
                }
                None => absent.push(known.clone()),
            }
        }
        absent.retain(|known| {
            !live.iter().any(|anchor| anchor.is_hub >= known.is_hub && known.is_replaced_by(anchor))
        });
        let (hubs, others): (Vec<_>, Vec<_>) =
            live.into_iter().chain(absent).partition(|anchor| anchor.is_hub);
        let known: Vec<_> =
            [hubs, others].into_iter().flat_map(|group| group.into_iter().take(ANCHORS_MAX)).collect();
        let has_changed = known != self.known;
        self.known = known;
        has_changed
    }

    /// Records whether any hub is reachable. `needs_hub` is false if the other members can reach this node.
    pub(super) fn review(&mut self, now: Timestamp, needs_hub: bool, is_reachable: bool) {
        let needs_hub = needs_hub && self.hubs().next().is_some();
        if !needs_hub || is_reachable {
            self.uplink = if needs_hub { Uplink::Working } else { Uplink::Unknown };
            self.unreachable_since = None;
            self.refusal = None;
            return;
        }
        let since = *self.unreachable_since.get_or_insert(now);
        let grace = if self.uplink == Uplink::Unknown { STARTUP_GRACE } else { GRACE };
        if now.since(since) >= grace {
            self.uplink = Uplink::Lost { since };
        }
    }

    pub(super) fn cut_off(&self, now: Timestamp) -> Option<CutOff> {
        let Uplink::Lost { since } = self.uplink else { return None };
        Some(CutOff {
            duration: now.since(since),
            hubs: self.hubs().cloned().collect(),
            refusal: self.refusal.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::AnchorStatus::{Obsolete, Reachable, Unreachable};
    use super::*;

    fn hub(n: u8) -> Anchor {
        let contact = Contact::new(NodeId::from_bytes([n; 32]), ([198, 51, 100, n], 4000).into());
        Anchor { is_hub: true, ..Anchor::new(contact) }
    }

    fn named(anchor: Anchor) -> Anchor {
        Anchor { name: Some("cloud".into()), hosts: vec!["hub.example.org:4000".parse().unwrap()], ..anchor }
    }

    fn anchors(live: Vec<Anchor>) -> Anchors {
        let mut anchors = Anchors::default();
        assert!(anchors.update(live, |_| Reachable));
        anchors
    }

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn absent_hub_is_kept_until_it_is_obsolete_replaced_or_crowded_out() {
        let mut kept = anchors(vec![named(hub(1))]);
        assert!(!kept.update(Vec::new(), |_| Unreachable));
        assert!(kept.update(vec![hub(2)], |_| Unreachable));
        assert_eq!(kept.all(), [hub(2), named(hub(1))]);
        kept.update(vec![named(hub(3))], |_| Unreachable);
        assert_eq!(kept.all(), [named(hub(3)), hub(2)]);
        kept.update((4..20).map(hub).collect(), |_| Unreachable);
        assert_eq!(kept.all(), [4, 5, 6, 7].map(hub));
        kept.update(Vec::new(), |_| Obsolete);
        assert_eq!(kept.all(), []);
    }

    #[test]
    fn restarted_hub_stays_a_hub_and_gains_its_name() {
        let mut kept = anchors(vec![hub(1)]);
        kept.update(vec![Anchor { is_hub: false, ..named(hub(1)) }], |_| Reachable);
        assert_eq!(kept.all(), [named(hub(1))]);
    }

    #[test]
    fn node_is_cut_off_after_a_grace_period() {
        let mut site = anchors(vec![named(hub(1))]);
        let mut is_cut_off = |second, is_reachable| {
            site.review(at(second), true, is_reachable);
            site.cut_off(at(second)).is_some()
        };
        assert!(!is_cut_off(0, false) && !is_cut_off(4, false) && is_cut_off(5, false));
        assert!(!is_cut_off(6, true) && !is_cut_off(7, false) && is_cut_off(9, false));
        assert_eq!(
            site.cut_off(at(200)).unwrap().to_string(),
            "this node has been cut off from the mesh for 3 min, and cannot reach cloud (hub.example.org:4000)"
        );
    }

    #[test]
    fn node_that_has_or_needs_no_hub_is_never_cut_off() {
        for (anchor, needs_hub) in [(hub(1), false), (Anchor { is_hub: false, ..named(hub(1)) }, true)] {
            let mut node = anchors(vec![anchor]);
            (0..60).for_each(|second| node.review(at(second), needs_hub, false));
            assert_eq!(node.uplink(), Uplink::Unknown);
        }
    }
}
