//! Chooses the nodes behind NATs that volunteer as replicas of a realm's shared state.
//!
//! Placement gives each shard five of the nodes that offer to be replicas. The public nodes are therefore in
//! every shard only if at most five nodes offer, so private nodes fill just the remaining places. Every node
//! evaluates the same function of the member list, and acts on the result for itself.

use std::net::IpAddr;
use std::time::Duration;

use macula_platform::REPLICATION_FACTOR;
use macula_proto::NodeId;

/// How long a change of role must be due before it is made, so that a restart of a replica moves no data.
pub(super) const CHANGE_DELAY: Duration = Duration::from_secs(15);

/// Number of replicas below which a vacancy is filled without delay.
const REPLICAS_MIN: usize = 3;

/// Number of durable replicas that volunteers provide even if in-memory public nodes take all the places.
const DURABLE_MIN: usize = 2;

/// A candidate's claim to the role, strongest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Status {
    /// Not behind a NAT, so always a replica.
    Permanent,
    /// A volunteer that has been in contact with a public node for [`CHANGE_DELAY`].
    Established,
    /// A volunteer that is new or was cut off. It gives way to the node that replaced it.
    Provisional,
    /// Not a replica, but available.
    Standby,
}

/// A live node that is able to store the realm's shared state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) id: NodeId,
    pub(super) status: Status,
    pub(super) is_durable: bool,
    pub(super) site: Option<IpAddr>,
}

/// The change that a node behind a NAT should make to its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// Switch between volunteer and standby once this has been due for [`CHANGE_DELAY`].
    Delayed,
    Immediate,
}

/// Returns the change that is due for `me`. `candidates` includes it.
pub(super) fn change_for(me: &Candidate, candidates: &[Candidate]) -> Change {
    let is_chosen = choose(candidates).iter().any(|chosen| chosen.id == me.id);
    let is_other_replica = |other: &&Candidate| other.id != me.id && other.status != Status::Standby;
    let others = candidates.iter().filter(is_other_replica).count();
    match (me.status, is_chosen) {
        (Status::Standby, true) if others < REPLICAS_MIN => Change::Immediate,
        (Status::Standby, true) => Change::Delayed,
        // A volunteer stays until its successor has taken over.
        (_, false) if others < REPLICATION_FACTOR => Change::None,
        (Status::Established, false) => Change::Delayed,
        (Status::Provisional, false) => Change::Immediate,
        _ => Change::None,
    }
}

/// Returns the nodes that should be replicas. Volunteers are ranked by durability, then by the number of
/// replicas that their site already has, and then by status.
fn choose(candidates: &[Candidate]) -> Vec<&Candidate> {
    let (mut chosen, mut rest): (Vec<&Candidate>, Vec<&Candidate>) =
        candidates.iter().partition(|candidate| candidate.status == Status::Permanent);
    loop {
        let is_full = chosen.len() >= REPLICATION_FACTOR;
        if is_full && chosen.iter().filter(|replica| replica.is_durable).count() >= DURABLE_MIN {
            return chosen;
        }
        let in_site = |site: Option<IpAddr>| {
            chosen.iter().filter(|replica| site.is_some() && replica.site == site).count()
        };
        let rank = |at: &usize| {
            let Candidate { id, status, is_durable, site } = *rest[*at];
            (!is_durable, in_site(site), status, id)
        };
        match (0..rest.len()).min_by_key(rank) {
            Some(best) if !is_full || rest[best].is_durable => chosen.push(rest.swap_remove(best)),
            _ => return chosen,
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

    #[test]
    fn durable_homes_back_up_servers_without_disks() {
        let mut mesh = mesh(&[&[SERVER; 5][..], &[(Standby, 1), (Standby, 2), (Standby, 3)]].concat());
        assert_eq!(changes(&mesh), []);
        mesh[..5].iter_mut().for_each(|server| server.is_durable = false);
        assert_eq!(changes(&mesh), [(5, Change::Delayed), (6, Change::Delayed)]);
    }
}
