//! Marginal costs in the replicated state machine, with its quotas disabled.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use macula_platform::objects::limits::Limits;
use macula_platform::{
    Answer, Command, Effects, LockMode, LogIndex, LogName, Nonce, Objects, Request, RequestId, Retention,
    SessionId,
};
use macula_proto::{NodeId, UnixMillis};

use super::AddOne;

struct Group {
    objects: Objects,
    commands: u64,
    requests: u64,
}

impl Group {
    fn new() -> Self {
        let limits = Limits {
            sessions: usize::MAX,
            sessions_of_node: usize::MAX,
            places: usize::MAX,
            places_of_node: usize::MAX,
            candidates: usize::MAX,
            waiters: usize::MAX,
            logs: usize::MAX,
            logs_of_node: usize::MAX,
            retained_bytes: u64::MAX,
            ..Limits::ALL
        };
        Self { objects: Objects::with_limits(limits), commands: 0, requests: 0 }
    }

    fn apply(&mut self, request: Request) -> Answer {
        self.commands += 1;
        let by = NodeId::from_bytes([1; 32]);
        let stamp = UnixMillis(self.commands);
        let command = Command::Asked { by, stamp, request };
        let answer = self.objects.apply(LogIndex(self.commands), command, &mut Effects::default());
        assert!(!matches!(answer, Answer::Refused(_)), "{answer:?}");
        answer
    }

    fn open(&mut self) -> SessionId {
        let nonce = Nonce(self.commands);
        match self.apply(Request::OpenSession { nonce, ttl: Duration::from_secs(10) }) {
            Answer::SessionOpened { session, .. } => session,
            other => unreachable!("{other:?}"),
        }
    }

    fn campaign(&mut self, session: SessionId, election: &str) -> RequestId {
        self.requests += 1;
        let request = RequestId(self.requests);
        let election = name(election);
        self.apply(Request::Campaign { session, election, request, value: Bytes::new() });
        request
    }

    fn resign(&mut self, session: SessionId, election: &str, campaign: RequestId) {
        self.apply(Request::Resign { session, election: name(election), campaign });
    }

    fn acquire(&mut self, session: SessionId, lock: &str) -> RequestId {
        self.requests += 1;
        let request = RequestId(self.requests);
        let lock = name(lock);
        self.apply(Request::Acquire { session, lock, request, mode: LockMode::Exclusive, wait: true });
        request
    }

    fn release(&mut self, session: SessionId, lock: &str, acquired: RequestId) {
        self.apply(Request::Release { session, lock: name(lock), acquired });
    }

    fn create(&mut self, log: &LogName, minutes: u32) {
        self.apply(Request::OpenWriter { log: log.clone(), nonce: Nonce(0) });
        let age = Some(Duration::from_secs(60) * minutes);
        let retention = Retention { entries: 1_000, bytes: 1_000_000, age };
        self.apply(Request::Retain { log: log.clone(), retention });
    }
}

fn name<N: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> N {
    text.parse().expect("valid name")
}

pub(super) fn sessions() -> AddOne {
    let mut group = Group::new();
    Box::new(move |_| {
        group.open();
        let session = group.open();
        group.apply(Request::CloseSession { session });
    })
}

pub(super) fn elections() -> AddOne {
    let mut group = Group::new();
    let session = group.open();
    Box::new(move |number| {
        let election = format!("election.{number}");
        group.campaign(session, &election);
        let campaign = group.campaign(session, "guest");
        group.resign(session, "guest", campaign);
    })
}

/// Adds a candidate, then has the leader resign and rejoin at the end of the queue.
pub(super) fn candidates() -> AddOne {
    let mut group = Group::new();
    let mut queue = VecDeque::new();
    Box::new(move |_| {
        let session = group.open();
        queue.push_back((session, group.campaign(session, "election")));
        if let Some((leader, campaign)) = queue.pop_front() {
            group.resign(leader, "election", campaign);
            queue.push_back((leader, group.campaign(leader, "election")));
        }
    })
}

pub(super) fn locks() -> AddOne {
    let mut group = Group::new();
    let session = group.open();
    Box::new(move |number| {
        let lock = format!("lock.{number}");
        group.acquire(session, &lock);
        let acquired = group.acquire(session, "guest");
        group.release(session, "guest", acquired);
    })
}

/// Adds a waiter, then has the holder release the lock and rejoin at the end of the queue.
pub(super) fn waiters() -> AddOne {
    let mut group = Group::new();
    let mut queue = VecDeque::new();
    let session = group.open();
    Box::new(move |_| {
        queue.push_back(group.acquire(session, "lock"));
        if let Some(acquired) = queue.pop_front() {
            group.release(session, "lock", acquired);
            queue.push_back(group.acquire(session, "lock"));
        }
    })
}

pub(super) fn logs() -> AddOne {
    let mut group = Group::new();
    let guest = name::<LogName>("guest");
    Box::new(move |number| {
        let log = name::<LogName>(&format!("log.{number}"));
        group.create(&log, number + 1);
        group.create(&guest, 1);
        group.apply(Request::DropLog { log: guest.clone() });
    })
}

/// Opens writers on one log, which evicts the longest-idle writer once it reaches its limit.
pub(super) fn writers() -> AddOne {
    let mut group = Group::new();
    let log = name::<LogName>("log");
    Box::new(move |number| {
        let open = Request::OpenWriter { log: log.clone(), nonce: Nonce(number.into()) };
        group.apply(open);
    })
}
