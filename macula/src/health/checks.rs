//! What is looked at, in the order in which it matters.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use macula_membership::{Member, MemberState, Membership as _};

use super::pulse::{LATE, STUCK};
use super::{Health, HealthCheck};
use crate::core::task;
use crate::data_dir::DataDir;
use crate::supervisor::{TaskState, TaskStatus};
use crate::{Node, REJOIN_ADVICE, descriptors};

const TASKS: &str = "tasks";
const IDENTITY: &str = "identity";
const LISTENER: &str = "listener";
const MEMBERSHIP: &str = "membership";
const ROUTING_TABLE: &str = "routing_table";
const PUBSUB: &str = "pubsub";
const RPC: &str = "rpc";
const MESH: &str = "mesh";
const FILES: &str = "files";
const POLICY: &str = "policy";
const CERTIFICATE: &str = "certificate";
pub(crate) const GATEWAY: &str = "gateway";
pub(crate) const DISK: &str = "disk";
pub(crate) const STORE: &str = "store";
pub(crate) const GROUP: &str = "group";
pub(crate) const STATE: &str = "state";

/// Failures of these end with the process, and not before.
pub(super) const OF_PROCESS: [&str; 3] = [TASKS, PUBSUB, RPC];

/// While one of these fails, neither messages nor calls work.
pub(super) const OF_WORK: [&str; 5] = [IDENTITY, LISTENER, MEMBERSHIP, ROUTING_TABLE, CERTIFICATE];

/// What [`Node::check`] looks at more closely.
pub(crate) const OF_MESH: [&str; 7] = [MESH, ROUTING_TABLE, CERTIFICATE, DISK, STORE, GROUP, STATE];

/// A node that has not joined after this time has more than just started.
const ARRIVAL_MAX: Duration = Duration::from_secs(10);

/// A member that has been there for this time should be in the routing table, if that has room.
const SETTLED_AFTER: Duration = Duration::from_secs(30);

const RESTART: &str = "start the node anew; its log says why the task failed";

impl Node {
    /// All of them. The first one of the worst stands for the node's health.
    pub(crate) fn health_checks(&self) -> Vec<HealthCheck> {
        let tasks = self.tasks();
        let mut checks = vec![
            every_task(&tasks),
            self.identity(),
            self.listener(&tasks),
            of_task(MEMBERSHIP, task::MEMBERSHIP, &tasks, "members are watched"),
            self.routing_table_fill(&tasks),
            self.route_cache(self.responsive(PUBSUB, task::PUBSUB, &tasks)),
            self.provider_cache(self.handlers(self.responsive(RPC, task::RPC, &tasks))),
            self.place_in_mesh(),
            files(),
            self.policy_file(),
        ];
        checks.extend(self.platform_checks());
        checks.extend(self.door_checks());
        checks.extend(self.port_certificates());
        let (certificate, is_refused) = self.certificate();
        // Whoever is refused misses all others, and would be told that they are lost.
        let place = if is_refused { 0 } else { checks.len() };
        checks.insert(place, certificate);
        checks
    }

    /// Whether another process uses this node's key.
    fn identity(&self) -> HealthCheck {
        let core = &self.inner.core;
        if let Some(original) = core.transport.stands_by_for() {
            let found = format!(
                "another process uses this node's key, at {original}, and started first, so this one stands by"
            );
            return HealthCheck::failure(IDENTITY, found, self.mend_of_copy());
        }
        let Some(rival) = core.swim.rival() else {
            return HealthCheck::ok(IDENTITY, "no other process uses this node's key");
        };
        let addrs: Vec<_> = rival.addrs.iter().map(SocketAddr::to_string).collect();
        let found = format!(
            "another process uses this node's key, at {}: other members see only one of the two",
            addrs.join(", ")
        );
        HealthCheck::warning(IDENTITY, found, "stop one of them, and give it a key of its own")
    }

    /// What to do about a machine that was made from a copy of another one's disk.
    fn mend_of_copy(&self) -> String {
        let key = self.config().quic.key_file.clone().or(self.inner.data.as_ref().map(DataDir::key_file));
        let key = key.map_or("its key file".into(), |key| key.display().to_string());
        format!(
            "if this machine is a copy of the other one, stop the node here, remove {key}, and start it again: it then makes a key of its own"
        )
    }

    fn listener(&self, tasks: &[TaskStatus]) -> HealthCheck {
        let addr = self.inner.core.transport.local_addr();
        let found = of_task(LISTENER, task::TRANSPORT, tasks, &format!("listens on {addr}"));
        if found.mend.is_none() && !is_of_machine(addr) { address_gone(addr) } else { found }
    }

    /// Whether the directory's routing table has the contacts that there are, as far as it has room.
    fn routing_table_fill(&self, tasks: &[TaskStatus]) -> HealthCheck {
        let core = &self.inner.core;
        let me = self.node_id();
        let is_settled = |member: &&Member| {
            member.state == MemberState::Alive
                && member.id() != me
                && self.since(member.since) > SETTLED_AFTER
        };
        let others = core.swim.members().iter().filter(is_settled).count();
        let contacts = usize::try_from(core.directory.metrics().table_size.get()).unwrap_or(0);
        let found = of_task(ROUTING_TABLE, task::DIRECTORY, tasks, "");
        if found.mend.is_some() {
            return found;
        }
        table(contacts, others, self.config().routing.k)
    }

    /// Whether a layer's task runs, and the node's thread gets to it.
    fn responsive(&self, name: &'static str, task: &str, tasks: &[TaskStatus]) -> HealthCheck {
        let found = of_task(name, task, tasks, "answers");
        if found.mend.is_some() {
            return found;
        }
        let mend = "see what keeps the processor busy. With `NodeBuilder::on_this_runtime`, the program's own tasks must not block";
        blocked(name, "the node's thread", self.inner.vitals.node.delay(), mend).unwrap_or(found)
    }

    /// Whether the program's runtime gets to the handlers of this node's procedures, if there are any.
    fn handlers(&self, rpc: HealthCheck) -> HealthCheck {
        let pulse = self.inner.vitals.handlers.as_ref();
        let Some(pulse) = pulse.filter(|_| rpc.mend.is_none() && !self.registrations().is_empty()) else {
            return rpc;
        };
        let mend = "have the program do what takes long in `tokio::task::spawn_blocking`";
        blocked(RPC, "the runtime on which handlers of procedures run", pulse.delay(), mend).unwrap_or(rpc)
    }

    /// Warns if this node publishes to more topics than it can cache, unless `pubsub` reports a problem already.
    fn route_cache(&self, pubsub: HealthCheck) -> HealthCheck {
        if pubsub.mend.is_some() || !self.inner.core.pubsub.is_cache_thrashing() {
            return pubsub;
        }
        let found = format!(
            "the cache of {} topics is thrashing, so many messages wait for a directory lookup",
            self.config().pubsub.max_cache_size
        );
        let fix = "move ids from topic names into headers or payloads, or raise `pubsub.max_cache_size`";
        HealthCheck::warning(PUBSUB, found, fix)
    }

    /// The same for the procedures that this node calls.
    fn provider_cache(&self, rpc: HealthCheck) -> HealthCheck {
        if rpc.mend.is_some() || !self.inner.core.rpc.is_cache_thrashing() {
            return rpc;
        }
        let found = "the cache of procedures is thrashing, so many calls wait for a directory lookup";
        HealthCheck::warning(RPC, found, "move ids from procedure names into the arguments")
    }

    fn place_in_mesh(&self) -> HealthCheck {
        if self.has_left() {
            return HealthCheck::warning(MESH, "this node has left the mesh", REJOIN_ADVICE);
        }
        let others = self.members().len() - 1;
        let mend = "`macula_ctl check` says what is in the way; the node goes on trying";
        match self.join_failure() {
            Some(failure) if others == 0 && self.uptime() > ARRIVAL_MAX => {
                HealthCheck::warning(MESH, format!("no other member can be reached: {failure}"), mend)
            }
            _ if others == 0 => HealthCheck::ok(MESH, "no other member is known"),
            _ => HealthCheck::ok(MESH, format!("{} members", others + 1)),
        }
    }

    /// Whether what the node learns and is told can be kept.
    pub(crate) fn room_on_disk(&self) -> HealthCheck {
        let Some(data) = &self.inner.data else { return HealthCheck::ok(DISK, "none is used") };
        if data.is_disk_full() {
            let found = format!("{} is full: nothing new can be kept there", disk_of(data));
            return HealthCheck::warning(DISK, found, "free some space there");
        }
        HealthCheck::ok(DISK, format!("{} has room", disk_of(data)))
    }

    fn policy_file(&self) -> HealthCheck {
        let Some(trouble) = self.policy().trouble else {
            return HealthCheck::ok(POLICY, "the policy in force is the configured one");
        };
        let found = format!("the policy changed, but cannot be used, and the old one is in force: {trouble}");
        HealthCheck::warning(
            POLICY,
            found,
            "correct the file: `macula_ctl authz check FILE` lists what is wrong",
        )
    }

    /// What peers make of this node's certificate, and whether they refuse it.
    fn certificate(&self) -> (HealthCheck, bool) {
        let transport = &self.inner.core.transport;
        let files = &self.inner.credentials;
        let warnings = transport.certificate_warnings();
        let refused = files.refusal(&warnings, transport);
        let is_refused = refused.is_some();
        let mend = "`macula_ctl cert show` says more, and docs/MESH.md how a node gets another one";
        let found = match refused.unwrap_or_else(|| files.health(&warnings)) {
            Health::Healthy => HealthCheck::ok(CERTIFICATE, "peers accept it"),
            Health::Degraded(why) => HealthCheck::warning(CERTIFICATE, why, mend),
            Health::Unhealthy(why) => HealthCheck::failure(CERTIFICATE, why, mend),
        };
        (found, is_refused)
    }
}

/// What a disk is called: people know what is on it.
pub(crate) fn disk_of(data: &DataDir) -> String {
    format!("the disk with {}", data.path().display())
}

fn every_task(tasks: &[TaskStatus]) -> HealthCheck {
    let down = tasks.iter().filter(|task| task.state == TaskState::Failed);
    let down: Vec<&str> = down.map(|task| &*task.name).collect();
    match down.is_empty() {
        true => HealthCheck::ok(TASKS, format!("{} tasks", tasks.len())),
        false => {
            let found = format!("tasks that failed too often and stay down: {}", down.join(", "));
            HealthCheck::failure(TASKS, found, RESTART)
        }
    }
}

/// How a part of the node is, as far as its task tells.
fn of_task(name: &'static str, task: &str, tasks: &[TaskStatus], fine: &str) -> HealthCheck {
    let status = tasks.iter().find(|status| &*status.name == task);
    let state = status.map_or(TaskState::Stopped, |status| status.state);
    let failure = status.and_then(|status| status.last_failure.as_ref());
    let why = failure.map(|failure| format!(": {failure}")).unwrap_or_default();
    match state {
        TaskState::Running => HealthCheck::ok(name, fine),
        TaskState::Restarting => HealthCheck::warning(
            name,
            format!("its task failed, and is being restarted{why}"),
            "the node's log says more",
        ),
        TaskState::Failed => {
            HealthCheck::failure(name, format!("its task failed too often and stays down{why}"), RESTART)
        }
        TaskState::Stopped => HealthCheck::warning(
            name,
            "its task has stopped",
            "start the node anew, unless it is shutting down",
        ),
    }
}

/// What it means that a runtime has not got to a new task for some time, if that is too long.
fn blocked(name: &'static str, who: &str, delay: Duration, mend: &str) -> Option<HealthCheck> {
    let found = format!("does not answer: {who} has got to nothing new for {} s", delay.as_secs());
    (delay >= LATE).then(|| match delay < STUCK {
        true => HealthCheck::warning(name, found, mend),
        false => HealthCheck::failure(name, found, mend),
    })
}

/// A table with room for it has every member.
fn table(contacts: usize, others: usize, k: usize) -> HealthCheck {
    let wanted = others.min(k);
    let found = match contacts {
        1 => "1 contact".into(),
        _ => format!("{contacts} contacts"),
    };
    let missing = format!("{found}, and there should be {wanted}");
    let mend = "`macula_ctl check` says which nodes cannot be reached. In a mesh within one public subnet, raise `routing.subnet_max`";
    match contacts {
        _ if contacts >= wanted => HealthCheck::ok(ROUTING_TABLE, found),
        0 => HealthCheck::failure(ROUTING_TABLE, missing, mend),
        _ => HealthCheck::warning(ROUTING_TABLE, missing, mend),
    }
}

/// Whether this machine still has an address, as far as it can tell.
fn is_of_machine(mut addr: SocketAddr) -> bool {
    addr.set_port(0);
    !UdpSocket::bind(addr).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

fn address_gone(addr: SocketAddr) -> HealthCheck {
    let found = format!("listens on {addr}, and this machine does not have that address any more");
    let any = if addr.is_ipv4() { "0.0.0.0" } else { "[::]" };
    let mend = format!(
        "start the node with `--listen {any}:{}`: then it follows the machine's addresses",
        addr.port()
    );
    HealthCheck::warning(LISTENER, found, mend)
}

fn files() -> HealthCheck {
    match descriptors::shortage() {
        None => HealthCheck::ok(FILES, "the process can open more files"),
        Some(shortage) => {
            let mend = "`macula_ctl subscriptions` and `registrations` show what clients it has";
            HealthCheck::warning(FILES, shortage, mend)
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_proto::UnixMillis;

    use super::*;
    use crate::Verdict;
    use crate::supervisor::Failure;

    #[test]
    fn a_table_has_all_members_that_it_has_room_for() {
        for (contacts, others, verdict) in [
            (0, 0, Verdict::Ok),
            (4, 4, Verdict::Ok),
            (20, 1_000, Verdict::Ok),
            (3, 4, Verdict::Warning),
            (19, 1_000, Verdict::Warning),
            (0, 1, Verdict::Failure),
        ] {
            let found = table(contacts, others, 20);
            assert_eq!((found.verdict, found.mend.is_some()), (verdict, verdict > Verdict::Ok), "{found:?}");
        }
    }

    #[test]
    fn an_address_that_the_machine_does_not_have_is_noticed() {
        // RFC 5737 keeps these for examples.
        for (addr, is_there) in [("127.0.0.1:4000", true), ("0.0.0.0:4000", true), ("192.0.2.1:4000", false)]
        {
            assert_eq!(is_of_machine(addr.parse().unwrap()), is_there, "{addr}");
        }
    }

    #[test]
    fn a_task_that_is_down_is_a_failure_and_one_that_comes_back_a_warning() {
        let status = |state| TaskStatus {
            name: task::RPC.into(),
            state,
            restarts: 1,
            last_failure: Some(Failure::Killed),
            since: UnixMillis(0),
        };
        for (state, verdict) in [
            (TaskState::Running, Verdict::Ok),
            (TaskState::Restarting, Verdict::Warning),
            (TaskState::Failed, Verdict::Failure),
        ] {
            assert_eq!(of_task(RPC, task::RPC, &[status(state)], "").verdict, verdict, "{state}");
        }
        assert_eq!(blocked(RPC, "it", LATE, "").unwrap().verdict, Verdict::Warning);
        assert_eq!(blocked(RPC, "it", STUCK, "").unwrap().verdict, Verdict::Failure);
        assert!(blocked(RPC, "it", Duration::from_secs(1), "").is_none());
    }
}
