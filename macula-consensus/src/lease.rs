//! Session leases: renewal, expiry, and how long a node may rely on its session.
//!
//! ```text
//! Holder (session owner)                  LeaseTable (group leader)
//!    │ sent: the lease counts from here      │
//!    ├── KeepAlive ────────────────────────▶ │ arrived: the TTL restarts
//!    │                                       ├── start a quorum round
//!    │                                       ◀── leadership confirmed
//!    │ ◀──────────────────────── KeptAlive ──┤
//!    │ valid until sent + TTL − margin       │ expires at arrived + TTL or later
//! ```
//!
//! **A holder's lease ends before anything its session holds can be granted to another node.** The holder
//! starts counting before the leader does, and for a shorter time. The margin covers clock drift. A reply
//! requires a quorum round that started after the keep-alive arrived, so a deposed leader cannot renew a
//! lease. A new leader gives every session a full time to live (TTL) at its first commit, which is later than
//! any renewal by the old leader.
//!
//! Both sides are pure state machines that take the time as a parameter. The holder's clock must advance
//! during suspend (`CLOCK_BOOTTIME`), and the leader's must not jump forward (see [`SteadyClock`]). The two
//! clocks are never compared.
//!
//! ```
//! use std::time::Duration;
//! use macula_consensus::SessionId;
//! use macula_consensus::lease::{Holder, HolderConfig, HolderEffect, LeaseTable, LeaseTableEffect, Ticket};
//! use macula_proto::Timestamp;
//!
//! let at = |millis| Timestamp::from_start(Duration::from_millis(millis));
//! let (session, ttl) = (SessionId::default(), Duration::from_secs(1));
//!
//! // The leader's clock shows 500. Its first command is committed, and there is one session.
//! let (mut table, mut wanted) = (LeaseTable::default(), Vec::new());
//! table.serve(at(500), [(session, ttl)]);
//!
//! // The holder's clock shows 7,000. A third of the TTL has passed, so it sends a keep-alive.
//! let mut holder = Holder::new(HolderConfig::default(), session, ttl, at(6_666), at(6_700));
//! let mut effects = Vec::new();
//! holder.on_timeout(at(7_000), &mut effects);
//! let [HolderEffect::Send(keep_alive)] = effects[..] else { panic!("{effects:?}") };
//!
//! // The leader confirms its leadership with a quorum, then replies.
//! table.on_keep_alive(at(840), Ticket(1), keep_alive, &mut wanted);
//! let [LeaseTableEffect::Round(round)] = wanted[..] else { panic!("{wanted:?}") };
//! table.on_round(round, true, &mut wanted);
//! let Some(LeaseTableEffect::Answer { answer, .. }) = wanted.pop() else { panic!("{wanted:?}") };
//!
//! // Valid for 1 s from the send, minus 10% for drift and 10 ms. The leader's deadline is 1,840.
//! holder.on_answer(at(7_030), answer, &mut effects);
//! assert!(holder.valid(at(7_889)) && !holder.valid(at(7_890)));
//! ```

mod holder;
mod lease_table;
mod message;
mod steady;

pub use holder::{Holder, HolderConfig, HolderEffect, Lease, Loss};
pub use lease_table::{KEEP_ALIVES_MAX, LeaseTable, LeaseTableEffect, RoundId, Ticket};
pub use message::{KeepAlive, KeepAliveOutcome, KeptAlive};
pub use steady::SteadyClock;

#[deprecated(since = "0.2.0", note = "renamed to `LeaseTable`")]
#[doc(hidden)]
pub type Keeper = LeaseTable;

#[deprecated(since = "0.2.0", note = "renamed to `LeaseTableEffect`")]
#[doc(hidden)]
pub use LeaseTableEffect as KeeperEffect;

#[deprecated(since = "0.2.0", note = "renamed to `KeepAliveOutcome`")]
#[doc(hidden)]
pub use KeepAliveOutcome as Kept;
