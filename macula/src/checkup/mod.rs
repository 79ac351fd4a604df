//! What keeps a node from its mesh, or soon will: for operators who set one up, or wonder why it does not work.
//!
//! ```text
//!   a running Node ──┐
//!                    ├─▶ meet other nodes, read settings ──▶ judge ──▶ a Check for each thing, with its mend
//!   a Visitor ───────┘
//! ```
//!
//! For production, `setup` gathers further facts of a running node, and `checklist` judges them.

mod checklist;
mod door;
pub(crate) mod judge;
mod meet;
mod node;
mod setup;
mod visitor;

/// One thing that was looked at, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Check {
    /// What was looked at.
    pub subject: Subject,
    /// Whether it is as it should be.
    pub verdict: Verdict,
    /// What was found.
    pub found: String,
    /// What to do; there is something for each failure.
    pub mend: Option<String>,
}

/// What is looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Subject {
    /// The node as a whole: its tasks, its key, its room for files.
    Node,
    /// Whether it is in a mesh.
    Mesh,
    /// What it shows to others, and what they would refuse.
    Certificate,
    /// The realms that it shares with others.
    Realm,
    /// The names of seeds.
    Dns,
    /// Packets to other nodes and back.
    Udp,
    /// The size of packets on the way to them.
    Mtu,
    /// This machine's clock, compared with theirs.
    Clock,
    /// Beacons on the local network.
    Multicast,
    /// The routing table of the directory.
    Buckets,
    /// The groups that keep elections, locks and logs.
    Quorum,
    /// The software of other nodes.
    Versions,
    /// The policies of other nodes.
    Policy,
    /// Whether nodes need a certificate to get in.
    Access,
    /// Whether a policy limits what members and clients may do.
    Rights,
    /// Who replaces the node's certificate before it expires.
    Renewal,
    /// Whether the data directory lasts, and has room.
    Data,
    /// Whether groups survive the loss of a voter.
    Voters,
    /// Whether the mesh survives the loss of a machine.
    Machines,
    /// Whether the node has more than one way to join.
    Seeds,
    /// The ports for clients that are no nodes.
    Gateway,
    /// The port of the admin API and the web console.
    Admin,
    /// The process's limit of open files.
    Files,
    /// The kernel's limit of UDP buffers.
    Buffers,
    /// Changes of the configuration that a restart would undo.
    Settings,
}

impl Subject {
    /// What it is called, in one word.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Mesh => "mesh",
            Self::Certificate => "certificate",
            Self::Realm => "realm",
            Self::Dns => "dns",
            Self::Udp => "udp",
            Self::Mtu => "mtu",
            Self::Clock => "clock",
            Self::Multicast => "multicast",
            Self::Buckets => "buckets",
            Self::Quorum => "quorum",
            Self::Versions => "versions",
            Self::Policy => "policy",
            Self::Access => "access",
            Self::Rights => "rights",
            Self::Renewal => "renewal",
            Self::Data => "data",
            Self::Voters => "voters",
            Self::Machines => "machines",
            Self::Seeds => "seeds",
            Self::Gateway => "gateway",
            Self::Admin => "admin",
            Self::Files => "files",
            Self::Buffers => "buffers",
            Self::Settings => "settings",
        }
    }
}

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Verdict {
    /// As it should be.
    Ok,
    /// It works, but not as well as it could, or not for long.
    Warning,
    /// It does not work.
    Failure,
}

impl Check {
    fn ok(subject: Subject, found: impl Into<String>) -> Self {
        Self { subject, verdict: Verdict::Ok, found: found.into(), mend: None }
    }

    fn warning(subject: Subject, found: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { subject, verdict: Verdict::Warning, found: found.into(), mend: Some(mend.into()) }
    }

    /// Where others refuse this node's certificate, that has to be mended first.
    fn unless_refused(mut self, certificate: &Self) -> Self {
        if self.verdict == Verdict::Failure && certificate.verdict == Verdict::Failure {
            self.mend = Some("mend what is wrong with the certificate first".into());
        }
        self
    }

    fn failure(subject: Subject, found: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { subject, verdict: Verdict::Failure, found: found.into(), mend: Some(mend.into()) }
    }
}
