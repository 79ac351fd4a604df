//! The health checks of a node's Raft groups and of their storage.

use std::path::Path;

use macula_proto::{NodeId, Realm};

use super::HealthFinding;
use super::checks::describe_disk;
use super::name::{DISK, GROUP, STORE};
use crate::text::count;
use crate::{Finding, Severity, worst};

/// Advice to append to a message that says that a realm's group was not found.
pub const FOUNDING_ADVICE: &str = "if all nodes were started with `--join`, none of them founds a group: restart one without `--join` \
     if it never used a ticket, or restart them with `platform.founders_expected` set to their number";

/// Advice for a node that would found a group, if it did not know of one whose members are absent.
pub const REPLACING_ADVICE: &str = "start its voters, or run `macula_ctl raft recover` on a node that has a copy. If all copies are \
     lost for good, run `macula_ctl resume` here to found an empty group";

/// Percentage of its share from which a site's logs are reported.
const SHARE_WARNING_PERCENT: u64 = 75;

/// Advice for a node without a data directory.
pub const DATA_DIR_ADVICE: &str =
    "set `NodeBuilder::data_dir` or `node.data_dir`, or set `platform.eligible` to false if this is intended";

/// Advice for problems with a group.
const STATUS_ADVICE: &str = "`macula_ctl raft status` shows the group";

/// Status of one realm's group on a node.
#[derive(Clone, Debug)]
pub struct GroupFacts {
    /// The realm.
    pub realm: Realm,
    /// Whether the node knows of the group.
    pub is_known: bool,
    /// Whether the group is needed, but has not been found.
    pub is_missing: bool,
    /// Whether the node is a member of the group.
    pub is_member: bool,
    /// Whether the node knows a leader.
    pub has_leader: bool,
    /// Whether a majority of the voters responds.
    pub has_majority: bool,
    /// Whether only a missing data directory prevents the node from voting.
    pub lacks_data_dir: bool,
    /// Number of voters.
    pub voters: usize,
    /// Target number of voters.
    pub voters_wanted: usize,
    /// Number of voters that do not respond.
    pub silent_voters: usize,
    /// A node in another group of the same realm, and a description of how the groups are related.
    pub rival: Option<(NodeId, String)>,
    /// The reason why the node's replica has stopped, if it has.
    pub stopped: Option<String>,
    /// The error in the node's store for this group, if any.
    pub store_error: Option<String>,
    /// The message to report if the node has left its mesh, and with it the group.
    pub left: Option<String>,
}

/// Returns the warning about a full disk. `data_dir` is `None` if the node has no data directory.
pub fn disk_full(data_dir: Option<&Path>) -> HealthFinding {
    let disk = data_dir.map_or("its disk".into(), describe_disk);
    let message =
        format!("{disk} is full: logs accept no entries once the disks of a majority of the voters are full");
    let advice = "free some space there, or delete entries with `macula_ctl log retain` or `log delete`";
    Finding::warning(DISK, message, advice)
}

/// Returns the warning about a `site` whose logs use `percent` of its share of the leader's disk.
pub fn log_share(realm: &Realm, site: &str, percent: u64) -> Option<HealthFinding> {
    let state = match percent {
        ..SHARE_WARNING_PERCENT => return None,
        100.. => "fill its share of the server's disk, so its appends are refused".into(),
        _ => format!("use {percent} % of its share of the server's disk"),
    };
    let advice =
        "delete entries with `macula_ctl log retain` or `log delete`, or free some space on the server";
    Some(Finding::warning(GROUP, format!("the logs of site {site} in realm `{realm}` {state}"), advice))
}

/// Reports that a capture holds back the messages of `site`, and of a number of `others`.
pub fn capture_share(log: &str, site: &str, others: usize) -> HealthFinding {
    let others = if others > 0 { format!(" and {others} more") } else { String::new() };
    Finding::warning(
        GROUP,
        format!(
            "the disk is nearly full, so the capture `{log}` leaves messages in the outbox of site {site}{others}"
        ),
        format!("limit the log with `macula_ctl log retain {log} --bytes SIZE`, or free some space"),
    )
}

/// Returns the results of the checks `store` and `group`, each with the worst problem in any realm.
pub fn evaluate(groups: &[GroupFacts], has_data_dir: bool) -> [HealthFinding; 2] {
    let problems: Vec<_> = groups.iter().filter_map(GroupFacts::problem).collect();
    let check = |name, summary: &str| {
        let problem = worst(problems.iter().filter(|finding| finding.subject == name));
        problem.cloned().unwrap_or_else(|| Finding::ok(name, summary))
    };
    let describe = |group: &GroupFacts| {
        format!("realm `{}` has {}", group.realm, count(group.voters, "voter", "voters"))
    };
    let in_use = groups.iter().filter(|group| group.is_known).map(describe).collect::<Vec<_>>().join(", ");
    [
        check(STORE, if has_data_dir { "can be read and written" } else { "only in memory" }),
        check(GROUP, if in_use.is_empty() { "no elections, locks or logs are in use" } else { &in_use }),
    ]
}

impl GroupFacts {
    /// Explains why the node is not replicating the group, unless there are enough other voters.
    pub fn replication_warning(&self) -> Option<String> {
        if let Some(warning) = self.left.clone().or_else(|| self.store_problem()) {
            return Some(warning);
        }
        if !self.lacks_data_dir {
            return None;
        }
        let Self { realm, voters, voters_wanted, .. } = self;
        if self.is_member {
            return Some(format!(
                "elections, locks and logs of realm `{realm}` are only in this node's memory, and lost when it stops, as it has no data \
                 directory: {DATA_DIR_ADVICE}"
            ));
        }
        (self.is_known && voters < voters_wanted).then(|| {
            format!(
                "the group of realm `{realm}` has {voters} of {voters_wanted} voters, and this node cannot become one, as it has no data \
                 directory: {DATA_DIR_ADVICE}"
            )
        })
    }

    /// Returns the most important problem, if any.
    fn problem(&self) -> Option<HealthFinding> {
        let realm = &self.realm;
        if let Some(message) = self.store_problem() {
            let severity = if self.has_leader { Severity::Warning } else { Severity::Failure };
            return Some(Finding::new(severity, STORE, message).with_advice(STATUS_ADVICE));
        }
        if let Some((node, lineage)) = &self.rival {
            let message =
                format!("realm `{realm}` has two groups, the other one at {}: {lineage}", node.short());
            return Some(Finding::warning(GROUP, message, STATUS_ADVICE));
        }
        if let Some(why) = &self.stopped {
            let message = format!("the group of realm `{realm}` has stopped here: {why}");
            return Some(Finding::failure(GROUP, message, STATUS_ADVICE));
        }
        if self.is_missing {
            let message = format!(
                "no group of realm `{realm}` is found, and elections, locks and logs wait for it: none has been founded, or none of its \
                 members can be reached"
            );
            return Some(Finding::warning(GROUP, message, FOUNDING_ADVICE));
        }
        self.unresponsive_voters()
            .or_else(|| Some(Finding::warning(GROUP, self.replication_warning()?, STATUS_ADVICE)))
    }

    fn store_problem(&self) -> Option<String> {
        let why = self.store_error.as_ref()?;
        let takes_part = self.is_member && self.stopped.is_none();
        let part = if takes_part { "cannot read all of its data for" } else { "takes no part in" };
        Some(format!("this node {part} the group of realm `{}`: {why}", self.realm))
    }

    fn unresponsive_voters(&self) -> Option<HealthFinding> {
        let Self { realm, voters, silent_voters: silent, .. } = self;
        if !self.has_majority {
            let message = format!(
                "the group of realm `{realm}` has no majority: {silent} of its {voters} voters are silent"
            );
            let advice = "start them, or run `macula_ctl raft recover` if they are lost for good";
            return Some(Finding::warning(GROUP, message, advice));
        }
        (*silent > 0).then(|| {
            let left = voters.div_ceil(2) - silent;
            let message = format!(
                "{silent} of the {voters} voters of realm `{realm}` are silent: its group stops if {left} more are lost"
            );
            Finding::warning(GROUP, message, "start them, or other nodes that can replace them")
        })
    }
}
