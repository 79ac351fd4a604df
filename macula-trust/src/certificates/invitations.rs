//! The issuer's record of its tickets and their uses. Only a ticket's id is stored, never its secret.

use macula_proto::{NodeId, UnixMillis};
use macula_transport::Claims;

use super::copy_guard::RedemptionContext;
use super::invite::FleetTerms;
use super::refused::Refused;
use super::site_names::Decisions;
use crate::policy::{SCOPE_ROLE_PREFIX, certified_scope, is_renamed, with_site_names};

/// Maximum number of recorded tickets. At the limit, tickets that are no longer valid are evicted.
const INVITATIONS_MAX: usize = 256;

/// Maximum number of nodes that one ticket admits.
pub const USES_MAX: u32 = 1_000;

/// The same for a fleet ticket.
pub(super) const FLEET_USES_MAX: u32 = 10_000;

/// How long a ticket is listed after it has expired: 30 days.
const LISTED_MS: u64 = 30 * 24 * 3_600 * 1_000;

/// Maximum time by which a ticket's creation date may lie in the future: one day. A ticket with a later date
/// is refused, because it would stay valid for too long.
const POSTDATED_MS: u64 = 24 * 3_600 * 1_000;

/// The issuer's record of a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Invitation {
    /// The ticket's id.
    pub id: NodeId,
    /// The realms and roles that the ticket grants.
    pub claims: Claims,
    /// When the ticket was created.
    pub made: UnixMillis,
    /// When the ticket expires.
    pub expires: UnixMillis,
    /// Maximum number of nodes that the ticket admits.
    pub uses_max: u32,
    /// The nodes admitted so far.
    pub used: Vec<Use>,
    /// Whether the ticket was withdrawn.
    pub is_withdrawn: bool,
    /// Set if each node gets the name that it reports as its scope.
    pub fleet: Option<FleetTerms>,
    /// Revocations that already existed when the ticket was created, but carry a later date. The ticket
    /// overrides them. Each entry is the revoked node and the revocation's date.
    pub(super) supersedes: Vec<(NodeId, UnixMillis)>,
}

/// A record of a node that enrolled with a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Use {
    /// The node's id.
    pub node: NodeId,
    /// The name that the node reported.
    pub name: String,
    /// When the node used the ticket.
    pub at: UnixMillis,
}

impl Invitation {
    /// Returns why the ticket no longer admits new nodes, or `None` if it is still valid.
    pub fn end(&self, now: UnixMillis) -> Option<Refused> {
        if self.is_withdrawn {
            Some(Refused::Withdrawn)
        } else if now >= self.expires || self.made.0 > now.0.saturating_add(POSTDATED_MS) {
            Some(Refused::Expired)
        } else {
            (self.used.len() >= self.uses_max as usize).then_some(Refused::Used)
        }
    }

    /// Returns the claims of a node that has reported `name`.
    fn claims_for(&self, name: &str) -> Claims {
        let mut claims = self.claims.clone();
        if self.fleet.is_some() {
            claims.roles.insert(0, format!("{SCOPE_ROLE_PREFIX}{name}"));
        }
        claims
    }

    fn use_by(&self, node: NodeId) -> Option<&Use> {
        self.used.iter().find(|used| used.node == node)
    }
}

/// A node that requests a certificate with a ticket.
pub(super) struct Enrollee {
    pub(super) node: NodeId,
    pub(super) name: String,
    /// Date of the node's revocation, if any.
    pub(super) revoked_until: Option<UnixMillis>,
    /// Whether the revocation is still in effect, meaning that no certificate has been issued to the node
    /// since.
    pub(super) is_revoked: bool,
    /// The claims of the node's newest certificate, unless it has none or is revoked.
    pub(super) claims: Option<Claims>,
    /// `None` if the node's release does not report them.
    pub(super) context: Option<RedemptionContext>,
    /// The nodes that have `name` as their scope and are not retired, or `None` while a restored issuer waits for them.
    pub(super) namesakes: Option<Vec<NodeId>>,
}

/// The in-memory list of a node's tickets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Invitations {
    pub(super) tickets: Vec<Invitation>,
    pub(super) decisions: Decisions,
}

impl Invitations {
    pub(super) fn all(&self) -> &[Invitation] {
        &self.tickets
    }

    /// Returns the tickets that are valid or expired recently.
    pub(super) fn listed(&self, now: UnixMillis) -> Vec<Invitation> {
        self.tickets.iter().filter(|it| now.0 < it.expires.0.saturating_add(LISTED_MS)).cloned().collect()
    }

    /// Adds a ticket, or returns `false` if the list is full of valid tickets. Invalid tickets are evicted
    /// only when the list is full, since a wrong clock can make a valid ticket look expired.
    pub(super) fn add(&mut self, now: UnixMillis, invitation: Invitation) -> bool {
        if self.tickets.len() >= INVITATIONS_MAX {
            let Some(over) = self.tickets.iter().position(|old| old.end(now).is_some()) else { return false };
            self.tickets.remove(over);
        }
        self.tickets.push(invitation);
        true
    }

    /// Checks whether ticket `id` may be used to request a certificate. A ticket with no uses left passes,
    /// because a node that it admitted may have crashed before saving its certificate.
    pub(super) fn admits(&self, now: UnixMillis, id: &NodeId) -> Result<(), Refused> {
        match self.find(id).ok_or(Refused::Unknown)?.end(now) {
            None | Some(Refused::Used) => Ok(()),
            Some(refused) => Err(refused),
        }
    }

    /// Admits a node and returns the claims for its certificate. Repeated requests from one node count as one
    /// use.
    pub(super) fn redeem(
        &mut self,
        now: UnixMillis,
        id: &NodeId,
        enrollee: Enrollee,
    ) -> Result<Claims, Refused> {
        self.admits(now, id)?;
        let index = self.tickets.iter().position(|it| it.id == *id).ok_or(Refused::Unknown)?;
        let invitation = &self.tickets[index];
        let is_older =
            |until| invitation.made <= until && !invitation.supersedes.contains(&(enrollee.node, until));
        let has_used_it = invitation.use_by(enrollee.node).is_some();
        if enrollee.revoked_until.is_some_and(is_older) || enrollee.is_revoked && has_used_it {
            return Err(Refused::Revoked);
        }
        if let Some(refused) = invitation.end(now).filter(|_| !has_used_it) {
            return Err(refused);
        }
        if let Some(terms) = invitation.fleet {
            return self.redeem_for_site(now, index, terms, enrollee);
        }
        if !has_used_it {
            self.check_change(invitation, &enrollee)?;
        }
        if self.is_superseded(index, &enrollee) {
            return Err(Refused::Superseded);
        }
        let invitation = &mut self.tickets[index];
        if !has_used_it {
            invitation.used.push(Use { node: enrollee.node, name: enrollee.name, at: now });
        }
        Ok(invitation.claims.clone())
    }

    fn redeem_for_site(
        &mut self,
        now: UnixMillis,
        index: usize,
        terms: FleetTerms,
        enrollee: Enrollee,
    ) -> Result<Claims, Refused> {
        let Enrollee { node, name, claims, namesakes, .. } = enrollee;
        let invitation = &mut self.tickets[index];
        let mut granted = invitation.claims_for(&name);
        if self.decisions.name_for(node).is_some() {
            granted.roles = with_site_names(&granted.roles, &[&name]);
        }
        match (invitation.use_by(node), claims) {
            // Two boards from an image that had a key.
            (Some(used), _) if used.name != name => return Err(Refused::SharedKey),
            // The board has failed before it could save its first certificate.
            (Some(_), Some(current)) if is_renamed(&current.roles) => return Ok(current),
            // The ticket is in a configuration that all sites share, so it never changes a member.
            (_, Some(current)) if current != granted => return Err(Refused::Superseded),
            (Some(_), _) | (_, Some(_)) => {}
            (None, None) => {
                let wait =
                    "the server was just restored, and first waits for the sites that its backup lacks";
                let namesakes = namesakes.ok_or_else(|| Refused::Other(wait.into()))?;
                self.decisions.admit(terms, node, &name, &namesakes)?;
                invitation.used.push(Use { node, name, at: now });
            }
        }
        Ok(granted)
    }

    /// Returns the nodes that have enrolled here with the scope `name`, in any case of letters.
    pub(super) fn enrolled_as(&self, name: &str) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for ticket in &self.tickets {
            for used in &ticket.used {
                let scope =
                    ticket.fleet.map(|_| used.name.as_str()).or(certified_scope(&ticket.claims.roles));
                if scope.is_some_and(|scope| scope.eq_ignore_ascii_case(name)) {
                    nodes.push(used.node);
                }
            }
        }
        nodes
    }

    /// Fails if the ticket would make a change that is not accepted from a possible copy of a member.
    fn check_change(&self, invitation: &Invitation, enrollee: &Enrollee) -> Result<(), Refused> {
        let Some(current) = enrollee.claims.as_ref().filter(|it| **it != invitation.claims) else {
            return Ok(());
        };
        let new_scope = certified_scope(&invitation.claims.roles);
        let leaves_scope = certified_scope(&current.roles).is_some_and(|scope| Some(scope) != new_scope);
        let last_use = self.tickets.iter().rev().find_map(|it| it.use_by(enrollee.node));
        match enrollee.context {
            Some(RedemptionContext { may_be_copy: true, .. }) => Err(Refused::SharedKey),
            Some(RedemptionContext { is_starting: true, .. }) if leaves_scope => match new_scope {
                Some(_) => Err(Refused::SharedKey),
                // Such a ticket may be in a configuration that all sites share, so they must still start.
                None => {
                    Err(Refused::Other("only `macula_ctl mesh join` takes a node out of its scope".into()))
                }
            },
            None if leaves_scope && last_use.is_some_and(|used| used.name != enrollee.name) => {
                Err(Refused::SharedKey)
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the ticket at `index` would undo a later one.
    fn is_superseded(&self, index: usize, enrollee: &Enrollee) -> bool {
        let Enrollee { node, claims, context, .. } = enrollee;
        let invitation = &self.tickets[index];
        if claims.as_ref().is_none_or(|current| *current == invitation.claims) {
            return false;
        }
        // Having used this ticket, the node can only have got other claims later, perhaps from another issuer.
        let has_used = |it: &Invitation| it.use_by(*node).is_some();
        has_used(invitation)
            || context.is_some_and(|it| it.is_starting) && self.tickets[index..].iter().any(has_used)
    }

    /// Returns the claims of the ticket that most recently admitted `node`, ignoring uses before `since`.
    pub(super) fn claims_of(&self, node: &NodeId, since: UnixMillis) -> Option<Claims> {
        let uses = self.tickets.iter().flat_map(|it| it.used.iter().map(move |used| (used, it)));
        let by_node = uses.filter(|(used, _)| used.node == *node && used.at >= since);
        by_node.max_by_key(|(used, _)| used.at).map(|(used, ticket)| ticket.claims_for(&used.name))
    }

    /// Withdraws the ticket whose id starts with `id`. Returns `None` unless exactly one matches.
    pub(super) fn withdraw(&mut self, id: &str) -> Option<Invitation> {
        let mut found =
            self.tickets.iter_mut().filter(|it| !id.is_empty() && it.id.to_string().starts_with(id));
        let (invitation, None) = (found.next()?, found.next()) else { return None };
        invitation.is_withdrawn = true;
        Some(invitation.clone())
    }

    /// Withdraws all tickets that have uses left and have not expired, and returns their number.
    pub(super) fn withdraw_open(&mut self, now: UnixMillis) -> usize {
        let mut withdrawn = 0;
        for it in &mut self.tickets {
            let survives = it.fleet.is_some_and(|terms| terms.survives_restore);
            if !survives && !it.is_withdrawn && now < it.expires && it.used.len() < it.uses_max as usize {
                it.is_withdrawn = true;
                withdrawn += 1;
            }
        }
        withdrawn
    }

    pub(super) fn find(&self, id: &NodeId) -> Option<&Invitation> {
        self.tickets.iter().find(|it| it.id == *id)
    }
}

#[cfg(test)]
mod tests {
    use super::super::invitation_store::{decode, encode};
    use super::*;

    const NOW: UnixMillis = UnixMillis(1_000_000);

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 32])
    }

    fn invitation(n: u8, uses_max: u32) -> Invitation {
        let realms = Some(vec!["home".parse().unwrap()]);
        Invitation {
            id: id(n),
            claims: Claims { realms, roles: vec!["sensor".into()] },
            made: NOW,
            expires: UnixMillis(NOW.0 + 1_000),
            uses_max,
            used: Vec::new(),
            is_withdrawn: false,
            fleet: None,
            supersedes: vec![(id(6), UnixMillis(NOW.0 + 5))],
        }
    }

    fn enrollee(n: u8) -> Enrollee {
        Enrollee {
            namesakes: None,
            node: id(n),
            name: format!("n{n}"),
            revoked_until: None,
            is_revoked: false,
            claims: None,
            context: None,
        }
    }

    fn all_of(invitations: &[Invitation]) -> Invitations {
        let mut all = Invitations::default();
        invitations.iter().for_each(|it| assert!(all.add(NOW, it.clone())));
        all
    }

    #[test]
    fn uses_are_counted_per_node() {
        let mut all = all_of(&[invitation(1, 2)]);
        for _ in 0..3 {
            assert_eq!(all.redeem(NOW, &id(1), enrollee(7)).unwrap().roles, ["sensor"]);
            assert!(all.redeem(NOW, &id(1), enrollee(8)).is_ok());
        }
        assert_eq!(all.redeem(NOW, &id(1), enrollee(9)), Err(Refused::Used));
        assert_eq!(all.admits(NOW, &id(1)), Ok(()), "admitted nodes may ask again");
        assert_eq!(all.all()[0].used.len(), 2);
    }

    const START: Option<RedemptionContext> =
        Some(RedemptionContext { is_starting: true, may_be_copy: false });
    const COMMAND: Option<RedemptionContext> =
        Some(RedemptionContext { is_starting: false, may_be_copy: false });
    const MOVED: Option<RedemptionContext> =
        Some(RedemptionContext { is_starting: false, may_be_copy: true });

    fn fleet(terms: FleetTerms) -> Invitations {
        let mut all = Invitations::default();
        all.add(NOW, Invitation { fleet: Some(terms), ..invitation(1, FLEET_USES_MAX) });
        all
    }

    /// Returns the scope that node `n` gets. The tickets pass through their file first.
    fn enrol(all: &mut Invitations, n: u8, name: &str) -> Result<String, Refused> {
        *all = decode(&encode(all).unwrap()).unwrap();
        let enrollee = Enrollee { name: name.into(), namesakes: Some(all.enrolled_as(name)), ..enrollee(n) };
        Ok(certified_scope(&all.redeem(NOW, &id(1), enrollee)?.roles).unwrap().into())
    }

    #[test]
    fn a_name_goes_to_one_board_and_then_to_one_replacement() {
        let all = &mut fleet(FleetTerms::default());
        assert_eq!([enrol(all, 5, "van"), enrol(all, 5, "van")], [Ok("van".into()), Ok("van".into())]);
        assert_eq!(enrol(all, 5, "shop"), Err(Refused::SharedKey));
        assert_eq!(enrol(all, 6, "VAN"), Err(Refused::NameTaken));
        assert!(["", "node", "a.b", "#"].iter().all(|name| enrol(all, 6, name).is_err()));
        all.decisions.replaced.push((id(5).to_string(), "van".into()));
        assert_eq!([enrol(all, 6, "van"), enrol(all, 7, "van")], [Ok("van".into()), Err(Refused::NameTaken)]);
        assert_eq!(certified_scope(&all.claims_of(&id(6), NOW).unwrap().roles), Some("van"));
        assert_eq!(all.withdraw_open(NOW), 1);
    }

    #[test]
    fn an_approval_is_for_one_key_and_name() {
        let all = &mut fleet(FleetTerms { needs_approval: true, survives_restore: true });
        all.decisions.approved.push((id(5).to_string(), "van".into()));
        assert_eq!(all.withdraw_open(NOW), 0);
        assert_eq!(enrol(all, 6, "van"), Err(Refused::Unapproved));
        assert_eq!(enrol(all, 5, "shop"), Err(Refused::Unapproved));
        assert_eq!(enrol(all, 5, "van"), Ok("van".into()));
    }

    fn for_role(n: u8, role: &str) -> Invitation {
        Invitation { claims: Claims { realms: None, roles: vec![role.into()] }, ..invitation(n, 1) }
    }

    #[test]
    fn possible_copy_neither_changes_the_original_nor_uses_up_the_ticket() {
        for (before, after, context, name, is_accepted) in [
            ("scope.van", "scope.shop", START, "n7", false),
            ("scope.van", "sensor", START, "n7", false),
            ("scope.van", "scope.shop", COMMAND, "n7", true),
            ("sensor", "scope.van", START, "n7", true),
            ("sensor", "operator", MOVED, "n7", false),
            ("sensor", "sensor", MOVED, "n7", true),
            ("scope.van", "scope.shop", None, "shop", false),
            ("scope.van", "scope.shop", None, "n7", true),
        ] {
            let mut all = all_of(&[for_role(1, before), for_role(2, after)]);
            let claims = all.redeem(NOW, &id(1), enrollee(7)).ok();
            let outcome =
                all.redeem(NOW, &id(2), Enrollee { claims, context, name: name.into(), ..enrollee(7) });
            assert_eq!(outcome.is_ok(), is_accepted, "{before} to {after}, {context:?}");
            assert_eq!(all.all()[1].used.len(), usize::from(is_accepted));
        }
    }

    #[test]
    fn earlier_ticket_does_not_undo_a_later_one() {
        let mut all = all_of(&[for_role(1, "first"), for_role(2, "unused"), for_role(3, "latest")]);
        all.redeem(NOW, &id(1), enrollee(7)).unwrap();
        let claims = all.redeem(NOW, &id(3), enrollee(7)).ok();
        let mut redeem =
            |n, context| all.redeem(NOW, &id(n), Enrollee { claims: claims.clone(), context, ..enrollee(7) });
        for context in [START, COMMAND, None] {
            assert_eq!(redeem(1, context), Err(Refused::Superseded));
            assert!(redeem(3, context).is_ok(), "the response may have been lost");
        }
        assert_eq!(redeem(2, START), Err(Refused::Superseded));
        assert!(redeem(2, COMMAND).is_ok());
    }

    #[test]
    fn refusal_reasons_are_distinguished() {
        let mut all = all_of(&[invitation(1, 1), invitation(2, 1)]);
        assert_eq!(all.redeem(NOW, &id(3), enrollee(7)), Err(Refused::Unknown));
        let revoked = Enrollee { revoked_until: Some(NOW), ..enrollee(7) };
        assert_eq!(all.redeem(NOW, &id(1), revoked), Err(Refused::Revoked));
        let revoked_before = Enrollee { revoked_until: Some(UnixMillis(NOW.0 - 1)), ..enrollee(7) };
        assert!(all.redeem(NOW, &id(1), revoked_before).is_ok(), "the ticket is newer than the revocation");
        assert_eq!(all.withdraw(""), None);
        assert!(all.withdraw(&id(2).to_string()[..8]).is_some());
        assert_eq!(all.admits(NOW, &id(2)), Err(Refused::Withdrawn));
        assert_eq!(all.redeem(UnixMillis(NOW.0 + 1_000), &id(1), enrollee(7)), Err(Refused::Expired));
    }

    #[test]
    fn only_invalid_tickets_are_evicted() {
        let mut all = all_of(&vec![invitation(1, 1); INVITATIONS_MAX]);
        assert!(!all.add(NOW, invitation(2, 1)), "all tickets are still valid");
        assert!(all.withdraw(&id(1).to_string()).is_none(), "the id is ambiguous");
        all.tickets[5].is_withdrawn = true;
        assert!(all.add(NOW, invitation(2, 1)) && all.all().len() == INVITATIONS_MAX);
        assert!(all.listed(UnixMillis(NOW.0 + 1_000 + LISTED_MS)).is_empty());
    }

    #[test]
    fn a_wrong_clock_neither_drops_tickets_nor_extends_them() {
        let mut all = all_of(&[invitation(1, 1)]);
        let ahead = UnixMillis(NOW.0 + 12 * LISTED_MS);
        assert!(
            all.add(ahead, Invitation { made: ahead, expires: UnixMillis(ahead.0 + 1), ..invitation(2, 1) })
        );
        assert_eq!(all.admits(NOW, &id(1)), Ok(()));
        assert_eq!(all.admits(NOW, &id(2)), Err(Refused::Expired));
    }

    #[test]
    fn ticket_supersedes_only_earlier_revocations() {
        let mut all = all_of(&[invitation(1, 5)]);
        let revoked = |at| Enrollee { revoked_until: Some(UnixMillis(at)), is_revoked: true, ..enrollee(6) };
        assert_eq!(all.redeem(NOW, &id(1), revoked(NOW.0 + 6)), Err(Refused::Revoked));
        assert!(all.redeem(NOW, &id(1), revoked(NOW.0 + 5)).is_ok());
        assert_eq!(all.redeem(NOW, &id(1), revoked(1)), Err(Refused::Revoked), "revoked by a slow clock");
    }
}
