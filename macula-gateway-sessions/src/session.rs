//! Client sessions: subscriptions, and pending and unacknowledged messages. All protocols share them.
//!
//! ```text
//!   connection ── Sessions::attach ──► Attached ── subscribe, next, taken ──► Session ◄── push ── router
//!                                         │ dropped                              │
//!                                         └── the session stays until it expires ┘
//! ```
//!
//! A session has at most one connection, and the latest one wins. Indentation below shows ownership:
//!
//! ```text
//!   Attached                  attached.rs       a connection's handle to its session
//!   BoardReplacement          replacement.rs    sessions that pass from a site's old board to its new one
//!   Sessions                  sessions.rs       attachment and expiry
//!     │                       restore.rs        sessions from an earlier run
//!     │                       revocation.rs     changes of users and of the policy
//!     ├ Lookups               lookups.rs        retained values for new subscriptions
//!     │                       claims.rs         a replaced board's messages for new subscriptions
//!     ├ Wills                 wills.rs          wills that are being published
//!     │                       site_wills.rs     wills that a server publishes for a missing site
//!     ├ CleanStarts           clean_starts.rs   sessions that other gateways must not revive
//!     ├ Inbox                 inbox.rs          the durable subscription; cover.rs merges its patterns
//!     └ Host                  host.rs           the sessions by name, which the other parts use too
//!       │                     activity.rs       the sessions that periodic reviews visit
//!       │                     overflow.rs       messages that the router has lost
//!       │                     shared.rs         messages that pass to other members of a shared subscription
//!       │                     details.rs        descriptions for operators
//!       ├ Sequences           sequences.rs      publishing order across connections
//!       ├ Replication         replication.rs    requests between gateways; ../protocol has the state machines
//!       └ Session             state.rs          one session and its incoming messages
//!           │                 roles.rs          its interfaces to the router, the store and publishers
//!           ├ Presence        presence.rs       its connection
//!           ├ Subscriptions   subscriptions.rs  its patterns and their options
//!           ├ Queue           queue.rs          pending and unacknowledged deliveries
//!           │   └ Occupancy   occupancy.rs      memory accounting
//!           ├ Spill           spill.rs          the rest of a long queue, on disk
//!           ├ Exchanges       ../exchanges.rs   QoS 2 messages from the client
//!           ├ Starts          start.rs          subscriptions that wait for retained values
//!           │                 claimed.rs        subscriptions that have claimed a replaced board's messages
//!           ├ DeferredValues  deferred.rs       large retained values that remain to be loaded
//!           ├ Ownership       takeover.rs       changes of owner
//!           │                 adoption.rs       backlogs that publishers have stored for previous owners
//!           │                 unreleased.rs     QoS 2 exchanges that another owner left unfinished
//!           ├ Replica         replica.rs        updates from the owner
//!           │                 synchronize.rs    comparisons with the owner's copy
//!           │                 transfer.rs       messages that only another gateway has
//!           │                 merge.rs          snapshots of the queue
//!           ├ Permissions     permissions.rs    the user's rights, as applied to the subscriptions
//!           └ Stored          stored.rs         persistence in ../store
//! ```
//!
//! Queue, Exchanges, Starts and the types in [`crate::protocol`] are sans-IO state machines. `state.rs` persists and
//! replicates their changes. The file of a part does not import the type that owns it: its `driver.rs` connects the two.

// Subtracting durations panics, and the times come from tasks that run concurrently.
#![warn(clippy::unchecked_time_subtraction)]

mod activity;
mod adoption;
mod attached;
mod claimed;
mod claims;
mod clean_starts;
mod comparison;
mod cover;
mod deferred;
mod details;
mod host;
mod inbox;
mod lookups;
mod losses;
mod merge;
mod moves;
mod occupancy;
mod overflow;
mod permissions;
mod presence;
mod queue;
mod refresh;
mod replacement;
mod replica;
mod replication;
mod resent;
mod restore;
mod retirement;
mod revocation;
mod roles;
mod sequences;
mod sessions;
mod shared;
mod site_wills;
mod spill;
mod start;
mod state;
mod stored;
mod subscriptions;
mod synchronize;
mod takeover;
mod transfer;
mod transfers;
mod types;
mod unreleased;
mod warnings;
mod wills;

pub use attached::{Attached, Next};
pub use replacement::BoardReplacement;
pub use sessions::Sessions;
pub use state::Session;
pub use types::SessionInfo;
pub use types::{AttachError, Promise, Resumed, SessionOptions, SubscribeError, Withdrawn};
