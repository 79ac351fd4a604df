//! The health check of how a group's voters are spread over sites and relays.

use std::collections::BTreeSet;

use macula_proto::sort::CollectTree as _;
use macula_proto::{NetworkInfo, Reachability, Realm};

use super::HealthFinding;
use super::name::GROUP;
use crate::Finding;
use crate::text::count;

/// Advice for votes that the leader has not moved.
const MOVE_ADVICE: &str = "the leader moves votes by itself to nodes that have a data directory and \
     `platform.eligible` set; `macula_ctl raft add` and `raft remove` move them by hand";

/// The network positions of the nodes of one realm.
#[derive(Clone, Debug)]
pub struct PlacementFacts {
    /// The realm.
    pub realm: Realm,
    /// The position of each voter.
    pub voters: Vec<NetworkInfo>,
    /// The position of each live node without a vote.
    pub others: Vec<NetworkInfo>,
    /// Whether `platform.timing` is `lan`.
    pub has_lan_timing: bool,
}

impl PlacementFacts {
    /// Returns the most important problem, if any.
    pub fn problem(&self) -> Option<HealthFinding> {
        self.site_majority().or_else(|| self.relay_majority()).or_else(|| self.short_timing())
    }

    fn nodes(&self) -> impl Iterator<Item = &NetworkInfo> {
        self.voters.iter().chain(&self.others)
    }

    /// Returns the value that a majority of the voters shares, and the size of that majority.
    fn majority<K: PartialEq>(&self, key: impl Fn(&NetworkInfo) -> Option<K>) -> Option<(K, usize)> {
        self.voters.iter().filter_map(&key).find_map(|value| {
            let count = self.voters.iter().filter(|voter| key(voter).as_ref() == Some(&value)).count();
            (count * 2 > self.voters.len()).then_some((value, count))
        })
    }

    fn site_majority(&self) -> Option<HealthFinding> {
        let (site, count) = self.majority(|voter| voter.site.filter(|_| voter.is_private()))?;
        let elsewhere = || self.nodes().filter(|node| node.site != Some(site));
        let has_public = elsewhere().any(|node| node.reachability == Reachability::Public);
        let other_sites: BTreeSet<_> = elsewhere().filter_map(|node| node.site).collect_tree();
        let can_spread = self.voters.len() > 1 && other_sites.len() > 1;
        (has_public || can_spread).then(|| {
            let message = format!(
                "the site behind {site} has {count} of the {} votes of realm `{}`: the group stops if that \
                 site is cut off",
                self.voters.len(),
                self.realm
            );
            Finding::warning(GROUP, message, MOVE_ADVICE)
        })
    }

    fn relay_majority(&self) -> Option<HealthFinding> {
        let (_, count) = self.majority(|voter| match voter.relays[..] {
            [relay] if voter.is_private() => Some(relay),
            _ => None,
        })?;
        let public = self.nodes().filter(|node| node.reachability == Reachability::Public);
        (public.count() > 1).then(|| {
            let message = format!(
                "{count} of the {} voters of realm `{}` depend on the same relay: the group may stop if that \
                 relay fails",
                self.voters.len(),
                self.realm
            );
            Finding::warning(GROUP, message, "let a second public node relay or vote")
        })
    }

    fn short_timing(&self) -> Option<HealthFinding> {
        let site = self.voters.iter().find_map(|voter| voter.site)?;
        let is_elsewhere =
            |voter: &NetworkInfo| voter.reachability != Reachability::Local && voter.site != Some(site);
        (self.has_lan_timing && self.voters.iter().any(is_elsewhere)).then(|| {
            let message = format!(
                "`platform.timing` is `lan`, but the voters of realm `{}` are in different sites: round \
                 trips above 80 ms make the group unavailable",
                self.realm
            );
            Finding::warning(GROUP, message, "set `platform.timing` to `auto` on all nodes")
        })
    }
}

/// Names the scoped or metered `sites` among a group's `voters`, and the commands that remove them in that order. This is
/// a problem unless the other voters are a majority, as with two servers and one site.
pub fn site_voters(realm: &Realm, sites: &[String], voters: usize) -> Option<HealthFinding> {
    site_members(realm, sites, "a vote and a copy", sites.len() == voters, sites.len() * 2 >= voters)
}

/// Names the scoped or metered `sites` that are learners, and the commands that remove them.
pub fn site_learners(realm: &Realm, sites: &[String]) -> Option<HealthFinding> {
    site_members(realm, sites, "a copy", false, true)
}

fn site_members(
    realm: &Realm,
    sites: &[String],
    share: &str,
    needs_server: bool,
    is_problem: bool,
) -> Option<HealthFinding> {
    if sites.is_empty() {
        return None;
    }
    let option = if *realm == Realm::default() { String::new() } else { format!(" --realm {realm}") };
    let add = needs_server.then(|| format!("`macula_ctl raft add SERVER{option}`"));
    let remove = sites.iter().map(|site| format!("`macula_ctl raft remove {site}{option}`"));
    let commands: Vec<_> = add.into_iter().chain(remove).collect();
    let message = format!(
        "realm `{realm}` has {share} of all its logs at {} ({})",
        count(sites.len(), "site", "sites"),
        sites.join(", ")
    );
    // A site may have failed a moment ago, or fail before the commands are run.
    let order = if sites.len() > 1 { " (starting with any site that is offline)" } else { "" };
    let advice = format!("to keep them on the servers{order}, run {}", commands.join(", then "));
    Some(match is_problem {
        false => Finding::ok(GROUP, format!("{message}; {advice}")),
        true => Finding::warning(GROUP, message, advice),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = "public relay";
    const HOME: &str = "private site=198.51.100.1 via=1";
    const OFFICE: &str = "private site=198.51.100.2 via=1";

    fn message(voters: &[&str], others: &[&str], has_lan_timing: bool) -> String {
        let parse = |tags: &[&str]| tags.iter().map(|tag| NetworkInfo::from_tag(tag)).collect();
        let realm = Realm::default();
        let facts = PlacementFacts { realm, voters: parse(voters), others: parse(others), has_lan_timing };
        facts.problem().map(|finding| finding.message).unwrap_or_default()
    }

    #[test]
    fn placement_warnings_need_a_better_alternative() {
        assert!(message(&[SERVER, HOME, HOME], &[], false).contains("198.51.100.1 has 2 of the 3 votes"));
        assert_eq!(message(&[HOME, HOME, HOME], &[OFFICE], false), "");
        assert!(message(&[SERVER, HOME, OFFICE], &[SERVER], false).contains("the same relay"));
        assert_eq!(message(&[SERVER, HOME, OFFICE], &[], false), "");
    }

    #[test]
    fn voting_sites_are_a_problem_if_the_majority_needs_them() {
        let check = |voters| site_voters(&"farm".parse().unwrap(), &["van".into()], voters).unwrap();
        assert!(check(1).advice.unwrap().contains("raft add SERVER --realm farm"));
        assert!(check(2).advice.unwrap().ends_with("run `macula_ctl raft remove van --realm farm`"));
        assert!(!check(3).is_problem() && check(3).message.contains("raft remove van"));
        let copy = site_learners(&Realm::default(), &["van".into()]).unwrap();
        assert!(copy.advice.unwrap().ends_with("run `macula_ctl raft remove van`"));
    }

    #[test]
    fn placement_in_several_sites_rules_out_lan_timing() {
        assert!(message(&[SERVER, HOME, OFFICE], &[], true).contains("platform.timing"));
        assert_eq!(message(&[SERVER; 3], &[HOME], true), "");
        assert_eq!(message(&["local"; 3], &[], true), "");
    }
}
