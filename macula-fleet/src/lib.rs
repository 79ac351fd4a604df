//! Brings a fleet file from a server to its sites, and completes the replacement of boards.
//!
//! ```text
//!   server                                      site
//!   FleetRollout ── GET /v1/assignment ───────▶ SiteSettings::status
//!                ── PUT /v1/assignment ───────▶ SiteSettings::apply, if the digest differs
//!                ── PUT /v1/fleet ────────────▶ FleetRollout::store, at another server
//! ```
//!
//! `macula-console` serves these routes and runs a [`FleetRollout`] for its node. The file itself is parsed by
//! [`macula::config::fleet`].
//!
//! This crate must not know about listeners, tokens or the command line.

#![warn(missing_debug_implementations)]

mod assignment;
mod changes;
mod documents;
mod error;
mod files;
mod handle;
mod replacement;
mod request;
mod rollout;

pub use self::assignment::SiteSettings;
pub use self::documents::{Assignment, AssignmentStatus, Fleet, SettingsState};
pub use self::error::FleetError;
pub use self::handle::{ApplyError, ApplyOptions, FleetRollout, SiteRollout};
