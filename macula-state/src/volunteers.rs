//! Chooses the nodes behind NATs that volunteer as replicas of a realm's shared state.
//!
//! Placement gives each shard five of the nodes that offer to be replicas. The public nodes are therefore in
//! every shard only if at most five nodes offer, so private nodes fill just the remaining places. Every node
//! evaluates the same function of the member list, and acts on the result for itself.
//!
//! A volunteer receives the changes of all sites. Beside a public node with a disk, only the nodes that ask for the
//! role are therefore candidates. None is chosen if two public nodes have disks, and one with an expensive uplink
//! only if too few others have.

use std::net::IpAddr;
use std::time::Duration;

use macula_proto::{NetworkInfo, NodeId};

use crate::placement::REPLICATION_FACTOR;

/// How long a change of role must be due before it is made, so that a restart of a replica moves no data.
pub const CHANGE_DELAY: Duration = Duration::from_secs(15);

/// Number of replicas below which a vacancy is filled without delay.
const REPLICAS_MIN: usize = 3;

/// Number of durable replicas that volunteers provide even if in-memory public nodes take all the places. That many
/// public ones need no volunteers.
const DURABLE_MIN: usize = 2;

/// A candidate's claim to the role, strongest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// Not behind a NAT, so always a replica.
    Permanent,
    /// A volunteer that has been in contact with a public node for [`CHANGE_DELAY`].
    Established,
    /// A volunteer that is new or was cut off. It gives way to the node that replaced it.
    Provisional,
    /// Not a replica, but available.
    Standby,
}

/// How a candidate is connected, most suitable first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Uplink {
    Public,
    /// Behind a NAT, or in a LAN mesh.
    Ordinary,
    /// Reached by other private nodes only through a relay.
    Relayed,
    Metered,
}

impl Uplink {
    /// Returns the uplink of a node that is not public.
    pub const fn of_private(network: &NetworkInfo) -> Self {
        if network.is_metered {
            Self::Metered
        } else if network.is_relayed {
            Self::Relayed
        } else {
            Self::Ordinary
        }
    }

    pub const fn is_expensive(self) -> bool {
        matches!(self, Self::Relayed | Self::Metered)
    }
}

/// A live node that is able to store the realm's shared state.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub id: NodeId,
    pub status: Status,
    pub is_durable: bool,
    pub uplink: Uplink,
    pub site: Option<IpAddr>,
}

impl Candidate {
    fn is_durable_server(&self) -> bool {
        self.is_durable && self.uplink == Uplink::Public
    }

    /// Returns whether this node should volunteer in addition to the `chosen` replicas.
    fn is_needed_beside(&self, chosen: &[&Self]) -> bool {
        let durable = chosen.iter().filter(|replica| replica.is_durable).count();
        let servers = chosen.iter().filter(|replica| replica.is_durable_server()).count();
        let (replicas_wanted, durable_wanted) = match self.uplink {
            Uplink::Metered => (1, 1),
            Uplink::Relayed => (1, DURABLE_MIN),
            Uplink::Public | Uplink::Ordinary if servers >= DURABLE_MIN => return false,
            Uplink::Public | Uplink::Ordinary => (REPLICATION_FACTOR, DURABLE_MIN),
        };
        chosen.len() < replicas_wanted || self.is_durable && durable < durable_wanted
    }
}

/// The change that a node behind a NAT should make to its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    None,
    /// Switch between volunteer and standby once this has been due for [`CHANGE_DELAY`].
    Delayed,
    Immediate,
}

/// Returns the change that is due for `me`. `candidates` includes it.
pub fn change_for(me: &Candidate, candidates: &[Candidate]) -> Change {
    let chosen = choose(candidates);
    let is_chosen = chosen.iter().any(|chosen| chosen.id == me.id);
    let has_vacancy = chosen.iter().any(|chosen| chosen.status == Status::Standby);
    let is_other_replica = |other: &&Candidate| other.id != me.id && other.status != Status::Standby;
    let others = candidates.iter().filter(is_other_replica).count();
    let has_only_a_server = others == 1 && candidates.iter().any(Candidate::is_durable_server);
    match (me.status, is_chosen) {
        // The second server may be restarting.
        (Status::Standby, true) if has_only_a_server => Change::Delayed,
        (Status::Standby, true) if others < REPLICAS_MIN => Change::Immediate,
        (Status::Standby, true) => Change::Delayed,
        // A volunteer stays until its successor has taken over.
        (_, false) if has_vacancy && others < REPLICATION_FACTOR => Change::None,
        (Status::Established, false) => Change::Delayed,
        (Status::Provisional, false) => Change::Immediate,
        _ => Change::None,
    }
}

/// Returns the nodes that should be replicas. Volunteers are ranked by durability, by their uplink, by the
/// number of replicas that their site already has, and then by status.
fn choose(candidates: &[Candidate]) -> Vec<&Candidate> {
    let (mut chosen, mut rest): (Vec<&Candidate>, Vec<&Candidate>) =
        candidates.iter().partition(|candidate| candidate.status == Status::Permanent);
    loop {
        rest.retain(|candidate| candidate.is_needed_beside(&chosen));
        let in_site = |site: Option<IpAddr>| {
            chosen.iter().filter(|replica| site.is_some() && replica.site == site).count()
        };
        let rank = |at: &usize| {
            let Candidate { id, status, is_durable, uplink, site } = *rest[*at];
            (!is_durable, uplink, in_site(site), status, id)
        };
        match (0..rest.len()).min_by_key(rank) {
            Some(best) => chosen.push(rest.swap_remove(best)),
            None => return chosen,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Status::{Established, Permanent, Provisional, Standby};
    use super::*;

    /// Creates durable candidates from their statuses and sites. Site 0 stands for none.
    fn mesh(nodes: &[(Status, u8)]) -> Vec<Candidate> {
        let candidate = |(at, (status, site)): (usize, &(Status, u8))| Candidate {
            id: NodeId::from_bytes([at as u8; 32]),
            status: *status,
            is_durable: true,
            uplink: Uplink::Ordinary,
            site: (*site > 0).then(|| IpAddr::from([198, 51, 100, *site])),
        };
        nodes.iter().enumerate().map(candidate).collect()
    }

    /// Returns the positions of the nodes that have a change due.
    fn changes(mesh: &[Candidate]) -> Vec<(usize, Change)> {
        let all = mesh.iter().map(|me| change_for(me, mesh)).enumerate();
        all.filter(|(_, change)| *change != Change::None).collect()
    }

    const SERVER: (Status, u8) = (Permanent, 0);
    const HOMES: [(Status, u8); 4] = [(Established, 1), (Established, 2), (Established, 3), (Established, 4)];

    #[test]
    fn volunteers_from_different_sites_fill_the_places_that_servers_leave() {
        let homes = [1, 1, 1, 2, 2, 3, 4].map(|site| (Standby, site));
        let mesh = mesh(&[&[SERVER; 2][..], &homes].concat());
        assert_eq!(changes(&mesh), [2, 5, 7].map(|at| (at, Change::Immediate)));
    }

    #[test]
    fn returning_home_gives_way_to_its_replacement() {
        let mesh = mesh(&[&[SERVER, (Provisional, 9), (Standby, 8)][..], &HOMES].concat());
        assert_eq!(changes(&mesh), [(1, Change::Immediate)]);
    }

    #[test]
    fn returning_home_keeps_a_place_that_is_still_vacant() {
        let vacant = [&[SERVER, (Standby, 8)][..], &HOMES[..3]].concat();
        assert_eq!(changes(&mesh(&vacant)), [(1, Change::Delayed)]);
        assert_eq!(changes(&mesh(&[&vacant[..], &[(Provisional, 9)]].concat())), []);
    }

    #[test]
    fn new_server_replaces_one_volunteer() {
        assert_eq!(changes(&mesh(&[&[SERVER; 2][..], &HOMES].concat())), [(5, Change::Delayed)]);
    }

    #[test]
    fn volunteer_waits_for_its_successor_from_another_site() {
        let mut mesh = mesh(&[&[SERVER][..], &HOMES[..3], &[(Established, 1), (Standby, 9)]].concat());
        assert_eq!(changes(&mesh), [(5, Change::Delayed)]);
        mesh[5].status = Established;
        assert_eq!(changes(&mesh), [(4, Change::Delayed)]);
    }

    /// Like [`mesh`], with each node in its own site.
    fn with_uplinks(nodes: &[(Status, Uplink)]) -> Vec<Candidate> {
        let sites: Vec<_> = nodes.iter().zip(1..).map(|((status, _), site)| (*status, site)).collect();
        let with_uplink = |(candidate, (_, uplink)): (Candidate, &(Status, Uplink))| Candidate {
            uplink: *uplink,
            ..candidate
        };
        mesh(&sites).into_iter().zip(nodes).map(with_uplink).collect()
    }

    const PUBLIC: (Status, Uplink) = (Permanent, Uplink::Public);

    #[test]
    fn two_public_nodes_with_disks_need_no_volunteers() {
        let homes = [Established, Provisional, Standby].map(|status| (status, Uplink::Ordinary));
        let mesh = with_uplinks(&[&[PUBLIC; 2][..], &homes].concat());
        assert_eq!(changes(&mesh), [(2, Change::Delayed), (3, Change::Immediate)]);
        assert_eq!(changes(&with_uplinks(&[PUBLIC, (Standby, Uplink::Ordinary)])), [(1, Change::Delayed)]);
    }

    #[test]
    fn relayed_node_provides_only_a_second_disk() {
        let vans = [PUBLIC, (Established, Uplink::Relayed), (Standby, Uplink::Relayed)];
        assert_eq!(changes(&with_uplinks(&vans)), []);
        let with_home = |status| with_uplinks(&[&vans[..], &[(status, Uplink::Ordinary)]].concat());
        assert_eq!(changes(&with_home(Standby)), [(3, Change::Immediate)]);
        assert_eq!(changes(&with_home(Established)), [(1, Change::Delayed)]);
    }

    #[test]
    fn metered_node_is_a_replica_only_while_it_is_cut_off() {
        assert_eq!(changes(&with_uplinks(&[PUBLIC, (Standby, Uplink::Metered)])), []);
        assert_eq!(changes(&with_uplinks(&[(Standby, Uplink::Metered); 2])), [(0, Change::Immediate)]);
        assert_eq!(
            changes(&with_uplinks(&[PUBLIC, (Provisional, Uplink::Metered)])),
            [(1, Change::Immediate)]
        );
    }

    #[test]
    fn durable_homes_back_up_servers_without_disks() {
        let mut mesh = mesh(&[&[SERVER; 5][..], &[(Standby, 1), (Standby, 2), (Standby, 3)]].concat());
        assert_eq!(changes(&mesh), []);
        mesh[..5].iter_mut().for_each(|server| server.is_durable = false);
        assert_eq!(changes(&mesh), [(5, Change::Delayed), (6, Change::Delayed)]);
    }
}
