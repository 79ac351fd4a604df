//! Lets a server with `fleet.wills`, the *keeper*, publish the wills of a scope whose gateways are all missing.
//!
//! ```text
//!   gateway in a scope ── Deposit: changes to its exported and shared wills ──► keeper
//!                                                                                 │ the site is missing: publishes them
//!   corrects the statuses ◄── their topics, once the gateway is back ─────────────┘
//! ```
//!
//! The site stores nothing for this, and sends nothing while its wills stay the same. Each keeper acts on its own. They
//! give a will the same message id, so that subscribers receive it once.

mod correction;
mod depositor;
mod keeper;
mod ledger;
mod message;

pub(super) use self::depositor::deposit_wills;
pub(super) use self::keeper::keep_wills;
