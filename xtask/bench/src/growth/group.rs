//! What a group replicates. Limits that users have are lifted: the shape of the curve counts.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use macula_platform::objects::limits::Limits;
use macula_platform::{
    Answer, Command, Effects, LockMode, LogIndex, LogName, Nonce, Objects, Request, RequestId, Retention,
    SessionId,
};
use macula_proto::{NodeId, UnixMillis};

use super::{Newcomers, timed};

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

    fn ask(&mut self, request: Request) -> Answer {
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
        match self.ask(Request::OpenSession { nonce, ttl: Duration::from_secs(10) }) {
            Answer::SessionOpened { session, .. } => session,
            other => unreachable!("{other:?}"),
        }
    }

    fn campaign(&mut self, session: SessionId, election: &str) -> RequestId {
        self.requests += 1;
        let request = RequestId(self.requests);
        let election = name(election);
        self.ask(Request::Campaign { session, election, request, value: Bytes::new() });
        request
    }

    fn resign(&mut self, session: SessionId, election: &str, campaign: RequestId) {
        self.ask(Request::Resign { session, election: name(election), campaign });
    }

    fn acquire(&mut self, session: SessionId, lock: &str) -> RequestId {
        self.requests += 1;
        let request = RequestId(self.requests);
        let lock = name(lock);
        self.ask(Request::Acquire { session, lock, request, mode: LockMode::Exclusive, wait: true });
        request
    }

    fn release(&mut self, session: SessionId, lock: &str, acquired: RequestId) {
        self.ask(Request::Release { session, lock: name(lock), acquired });
    }

    fn create(&mut self, log: &LogName, minutes: u32) {
        self.ask(Request::OpenWriter { log: log.clone(), nonce: Nonce(0) });
        let age = Some(Duration::from_secs(60) * minutes);
        let retention = Retention { entries: 1_000, bytes: 1_000_000, age };
        self.ask(Request::Retain { log: log.clone(), retention });
    }
}

fn name<N: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> N {
    text.parse().expect("a name")
}

pub(super) fn sessions() -> Newcomers {
    let mut group = Group::new();
    Box::new(move |_| {
        timed(|| {
            group.open();
            let session = group.open();
            group.ask(Request::CloseSession { session });
        })
    })
}

pub(super) fn elections() -> Newcomers {
    let mut group = Group::new();
    let session = group.open();
    Box::new(move |number| {
        let election = format!("election.{number}");
        timed(|| {
            group.campaign(session, &election);
            let campaign = group.campaign(session, "guest");
            group.resign(session, "guest", campaign);
        })
    })
}

/// Who leads resigns, and stands again behind all others.
pub(super) fn candidates() -> Newcomers {
    let mut group = Group::new();
    let mut line = VecDeque::new();
    Box::new(move |_| {
        let newcomer = group.open();
        timed(|| {
            line.push_back((newcomer, group.campaign(newcomer, "election")));
            if let Some((leader, campaign)) = line.pop_front() {
                group.resign(leader, "election", campaign);
                line.push_back((leader, group.campaign(leader, "election")));
            }
        })
    })
}

pub(super) fn locks() -> Newcomers {
    let mut group = Group::new();
    let session = group.open();
    Box::new(move |number| {
        let lock = format!("lock.{number}");
        timed(|| {
            group.acquire(session, &lock);
            let acquired = group.acquire(session, "guest");
            group.release(session, "guest", acquired);
        })
    })
}

/// Who has the lock gives it back, and waits for it behind all others.
pub(super) fn waiters() -> Newcomers {
    let mut group = Group::new();
    let mut line = VecDeque::new();
    let session = group.open();
    Box::new(move |_| {
        timed(|| {
            line.push_back(group.acquire(session, "lock"));
            if let Some(acquired) = line.pop_front() {
                group.release(session, "lock", acquired);
                line.push_back(group.acquire(session, "lock"));
            }
        })
    })
}

pub(super) fn logs() -> Newcomers {
    let mut group = Group::new();
    let guest = name::<LogName>("guest");
    Box::new(move |number| {
        let log = name::<LogName>(&format!("log.{number}"));
        timed(|| {
            group.create(&log, number + 1);
            group.create(&guest, 1);
            group.ask(Request::DropLog { log: guest.clone() });
        })
    })
}

/// A log forgets who was idle for longest.
pub(super) fn writers() -> Newcomers {
    let mut group = Group::new();
    let log = name::<LogName>("log");
    Box::new(move |number| {
        let open = Request::OpenWriter { log: log.clone(), nonce: Nonce(number.into()) };
        timed(|| _ = group.ask(open))
    })
}
