//! Reads a member's reachability and its role in shared state from its tags.

use std::net::IpAddr;

use macula_membership::Member;
use macula_platform::state::volunteers::{Candidate, Status, Uplink};
use macula_proto::Reachability;

use super::{offered_durability, replica_durability};
use crate::node::wiring::tags::STANDBY_TAG;

/// The first character of the `@standby` tag. The rest has the format of the `@state` tag.
pub(super) const ESTABLISHED: char = 'e';
pub(super) const PROVISIONAL: char = 'p';
/// Replaces `PROVISIONAL` on a node that does not volunteer beside a server, and accepts copies of single objects.
pub(super) const SPARE: char = 's';

/// The last character of the `@standby` tag of a durable node with an expensive uplink. The tag describes it as an
/// in-memory node, so that older releases also rank it last.
pub(super) const HAS_DISK: char = '+';

pub(super) fn site_of(member: &Member) -> Option<IpAddr> {
    member.network()?.site
}

/// Returns whether a member is public. One that still has the role of a private node may have been tested
/// only by its neighbours.
pub(super) fn is_public(member: &Member) -> bool {
    !member.tags.contains_key(STANDBY_TAG)
        && member.network().is_some_and(|network| network.reachability == Reachability::Public)
}

pub(super) fn is_behind_nat(member: &Member) -> bool {
    member.tags.contains_key(STANDBY_TAG) || member.network().is_some_and(|network| network.is_private())
}

pub(super) fn uplink_of(member: &Member) -> Uplink {
    if is_public(member) { Uplink::Public } else { Uplink::of_private(&member.network().unwrap_or_default()) }
}

/// Describes a member as a candidate for the realm with this hash, or returns `None` if it is not one.
pub(super) fn candidate(member: &Member, realm: &str) -> Option<Candidate> {
    let standby_tag = member.tags.get(STANDBY_TAG);
    let (status, is_durable) = match replica_durability(&member.tags, realm) {
        // In-memory nodes rank last in the placement, and are often short-lived programs.
        Some(false) if !is_behind_nat(member) && !is_public(member) => return None,
        Some(is_durable) if !is_behind_nat(member) => (Status::Permanent, is_durable),
        Some(is_durable) if standby_tag.is_some_and(|tag| tag.starts_with(ESTABLISHED)) => {
            (Status::Established, is_durable)
        }
        Some(is_durable) => (Status::Provisional, is_durable),
        None => {
            let offer = standby_tag?.get(1..)?;
            (Status::Standby, offered_durability(offer, realm)? || offer.ends_with(HAS_DISK))
        }
    };
    Some(Candidate { id: member.id(), status, is_durable, uplink: uplink_of(member), site: site_of(member) })
}

/// Returns whether a member is not known to be public, and has not taken the role of a node behind a NAT either.
pub(super) fn is_undecided(member: &Member) -> bool {
    !member.tags.contains_key(STANDBY_TAG)
        && member.network().is_some_and(|network| network.reachability != Reachability::Public)
}

/// Describes a member if it is a spare node of the realm with this hash.
pub(super) fn spare(member: &Member, realm: &str) -> Option<Candidate> {
    member.tags.get(STANDBY_TAG).filter(|tag| tag.starts_with(SPARE))?;
    candidate(member, realm).filter(|candidate| candidate.status == Status::Standby)
}
