//! Voter eligibility, and the health checks of a node's groups.

use std::sync::atomic::Ordering;

use macula_diagnostics::text::count;
use macula_platform::{CoordinationError, RealmStatus};

use crate::Node;
use crate::Operator;
use crate::bootstrap::REJOIN_ADVICE;
use crate::coordination::FOUNDING_ADVICE;
use crate::diagnostics::Verdict;
use crate::diagnostics::health::{DISK, GROUP, HealthCheck, STORE, disk_of, worst};

/// Advice for a node without a data directory.
const DATA_DIR_ADVICE: &str =
    "set `NodeBuilder::data_dir` or `node.data_dir`, or set `platform.eligible` to false if this is intended";

/// Advice for problems with a group.
const STATUS_ADVICE: &str = "`macula_ctl raft status` shows the group";

impl Node {
    /// Checks the disk, the group store, each realm's group, and shared state.
    pub(crate) fn platform_checks(&self) -> Vec<HealthCheck> {
        let groups = self.operator().groups();
        let troubles: Vec<_> = groups.iter().filter_map(|group| self.group_problem(group)).collect();
        let of = |name, fine: String| {
            let of_it: Vec<_> = troubles.iter().filter(|check| check.name == name).cloned().collect();
            worst(&of_it).cloned().unwrap_or_else(|| HealthCheck::ok(name, fine))
        };
        let known = groups.iter().filter(|status| status.group.is_some());
        let known = known.map(|status| {
            format!("realm `{}` has {}", status.realm, count(status.voters.len(), "voter", "voters"))
        });
        let known = known.collect::<Vec<_>>().join(", ");
        let known = if known.is_empty() { "no elections, locks or logs are in use".into() } else { known };
        let kept =
            if self.operator().data_dir().is_some() { "can be read and written" } else { "only in memory" };
        vec![self.disk(), of(STORE, kept.into()), of(GROUP, known), self.state_check()]
    }

    fn disk(&self) -> HealthCheck {
        if !self.inner.groups.layer.is_disk_full() {
            return self.check_disk_space();
        }
        let disk = self.inner.data.as_ref().map_or("its disk".into(), disk_of);
        let message = format!(
            "{disk} is full: logs accept no entries once the disks of a majority of the voters are full"
        );
        let advice = "free some space there, or delete entries with `macula_ctl log retain` or `log delete`";
        HealthCheck::warning(DISK, message, advice)
    }

    /// Returns the most important problem of a realm's group, if any.
    fn group_problem(&self, status: &RealmStatus) -> Option<HealthCheck> {
        let realm = &status.realm;
        if let Some(why) = self.store_problem(status) {
            let verdict = if status.leader.is_some() { Verdict::Warning } else { Verdict::Failure };
            return Some(HealthCheck { verdict, ..HealthCheck::failure(STORE, why, STATUS_ADVICE) });
        }
        if let Some(foreign) = status.foreign {
            let node = foreign.node.short();
            let kinship = foreign.kinship;
            let message = format!("realm `{realm}` has two groups, the other one at {node}: {kinship}");
            return Some(HealthCheck::warning(GROUP, message, STATUS_ADVICE));
        }
        if let Some(why) = status.member.as_ref().and_then(|member| member.stopped.as_ref()) {
            let message = format!("the group of realm `{realm}` has stopped here: {why}");
            return Some(HealthCheck::failure(GROUP, message, STATUS_ADVICE));
        }
        if self.inner.groups.layer.misses_group(realm) {
            let message = format!(
                "no group of realm `{realm}` is found, and elections, locks and logs wait for it: none has been founded, or none of its \
                 members can be reached"
            );
            return Some(HealthCheck::warning(GROUP, message, FOUNDING_ADVICE));
        }
        unresponsive_voters(status).or_else(|| {
            Some(HealthCheck::warning(GROUP, self.operator().group_warning(status)?, STATUS_ADVICE))
        })
    }

    /// Describes an error in this node's store for the group, if any.
    fn store_problem(&self, group: &RealmStatus) -> Option<String> {
        let troubles = self.inner.groups.layer.troubles();
        let (realm, why) = troubles.into_iter().find(|(realm, _)| *realm == group.realm)?;
        let takes_part = group.member.as_ref().is_some_and(|member| member.stopped.is_none());
        let part = if takes_part { "cannot read all of its data for" } else { "takes no part in" };
        Some(format!("this node {part} the group of realm `{realm}`: {why}"))
    }

    /// Returns whether only a missing data directory prevents this node from voting.
    fn lacks_data_dir(&self) -> bool {
        self.operator().data_dir().is_none() && self.operator().config().platform.eligible
    }

    /// Warns, once per node, if coordination is used without a data directory.
    pub(crate) fn warn_if_volatile(&self) {
        if self.lacks_data_dir() && !self.inner.groups.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                node = %self.name(),
                "this node has no data directory, so it cannot become a voter, and a group that it founds is lost when it stops: {DATA_DIR_ADVICE}"
            );
        }
    }
}

impl Operator<'_> {
    /// Returns whether this node can become a voter in the groups behind elections, locks and logs.
    ///
    /// This requires `platform.eligible` and a [data directory](crate::NodeBuilder::data_dir), because a
    /// voter must not forget acknowledged writes. A group needs three voters to survive the loss of one.
    pub fn can_vote(self) -> bool {
        self.data_dir().is_some() && self.config().platform.eligible
    }

    /// Explains why this node is not replicating one of its [`groups`](Self::groups), and how to fix that.
    ///
    /// The node may have left the mesh, its data directory may be unusable, or it may have none while the
    /// group is short of voters. Returns `None` if there is no problem, or if there are enough other voters.
    pub fn group_warning(self, group: &RealmStatus) -> Option<String> {
        if self.node.inner.groups.layer.has_left(&group.realm) {
            return Some(format!("{}; {REJOIN_ADVICE}", CoordinationError::Left(group.realm.clone())));
        }
        if let Some(trouble) = self.node.store_problem(group) {
            return Some(trouble);
        }
        if !self.node.lacks_data_dir() {
            return None;
        }
        let realm = &group.realm;
        let voters = group.voters.len();
        let wanted = self.config().platform.voters;
        if group.member.is_some() {
            return Some(format!(
                "elections, locks and logs of realm `{realm}` are only in this node's memory, and lost when it stops, as it has no data \
                 directory: {DATA_DIR_ADVICE}"
            ));
        }
        (group.group.is_some() && voters < wanted).then(|| {
            format!(
                "the group of realm `{realm}` has {voters} of {wanted} voters, and this node cannot become one, as it has no data \
                 directory: {DATA_DIR_ADVICE}"
            )
        })
    }
}

/// Returns a warning if some of the group's voters are unresponsive.
fn unresponsive_voters(status: &RealmStatus) -> Option<HealthCheck> {
    let realm = &status.realm;
    let silent = status.silent.len();
    let voters = status.voters.len();
    if !status.has_majority() {
        let message = format!(
            "the group of realm `{realm}` has no majority: {silent} of its {voters} voters are silent"
        );
        let advice = "start them, or run `macula_ctl raft recover` if they are lost for good";
        return Some(HealthCheck::warning(GROUP, message, advice));
    }
    (silent > 0).then(|| {
        let left = voters.div_ceil(2) - silent;
        let message = format!(
            "{silent} of the {voters} voters of realm `{realm}` are silent: its group stops if {left} more are lost"
        );
        HealthCheck::warning(GROUP, message, "start them, or other nodes that can replace them")
    })
}

#[cfg(test)]
mod tests {
    use std::fmt::{Debug, Write as _};
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tracing::field::{Field, Visit};
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Level, Metadata};

    use super::*;
    use crate::NodeBuilder;
    use crate::diagnostics::Health;

    /// A subscriber that records the warnings of one thread.
    #[derive(Clone, Default)]
    struct Warnings(Arc<Mutex<Vec<String>>>);

    impl tracing::Subscriber for Warnings {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *metadata.level() <= Level::WARN
        }
        fn new_span(&self, _span: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _span: &Id, _values: &Record<'_>) {}
        fn record_follows_from(&self, _span: &Id, _follows: &Id) {}
        fn event(&self, event: &Event<'_>) {
            struct Text(String);
            impl Visit for Text {
                fn record_debug(&mut self, _field: &Field, value: &dyn Debug) {
                    write!(self.0, "{value:?} ").expect("writing to a string cannot fail");
                }
            }
            let mut text = Text(String::new());
            event.record(&mut text);
            self.0.lock().push(text.0);
        }
        fn enter(&self, _span: &Id) {}
        fn exit(&self, _span: &Id) {}
    }

    /// Uses an election, a lock and a log, and returns the logged warnings.
    fn warnings(node: &Node) -> Vec<String> {
        let recorder = Warnings::default();
        tracing::subscriber::with_default(recorder.clone(), || {
            drop(node.election("matchmaking").unwrap().campaign("a"));
            drop(node.lock("inventory").unwrap().try_lock(crate::coordination::LockMode::Shared));
            drop(node.log("orders").unwrap().append("b"));
        });
        std::mem::take(&mut recorder.0.lock())
    }

    async fn start(builder: NodeBuilder) -> Node {
        builder.listen("127.0.0.1:0").start().await.unwrap()
    }

    fn health_message(node: &Node) -> String {
        match node.operator().health() {
            Health::Degraded(why) => why,
            health => format!("{health:?}"),
        }
    }

    #[tokio::test]
    async fn coordination_without_data_dir_warns() {
        let founder = start(Node::builder()).await;
        let client = start(Node::builder().seed(&founder.listen_addrs()[0].to_string())).await;
        client.joined().await.unwrap();
        assert!(!founder.operator().can_vote());
        assert_eq!(founder.operator().health(), Health::Healthy, "coordination is not in use yet");
        let logged = warnings(&founder);
        assert!(
            logged.len() == 1 && logged[0].contains("NodeBuilder::data_dir"),
            "expected one warning: {logged:?}"
        );

        founder.log("orders").unwrap().append("one").await.unwrap();
        client.log("orders").unwrap().append("two").await.unwrap();
        let lost = health_message(&founder);
        let few = health_message(&client);
        assert!(lost.contains("memory") && lost.contains("node.data_dir"), "{lost}");
        assert!(few.contains("1 of 3 voters") && few.contains("node.data_dir"), "{few}");
        client.shutdown().await;
        founder.shutdown().await;
    }

    #[tokio::test]
    async fn durable_or_ineligible_node_does_not_warn() {
        let dir = tempfile::tempdir().unwrap();
        let durable = start(Node::builder().data_dir(dir.path())).await;
        let chosen = start(Node::builder().set("platform.eligible", "false")).await;
        assert!(durable.operator().can_vote() && !chosen.operator().can_vote());
        for node in [durable, chosen] {
            node.log("orders").unwrap().append("one").await.unwrap();
            assert_eq!((warnings(&node), node.operator().health()), (Vec::new(), Health::Healthy));
            node.shutdown().await;
        }
    }
}
