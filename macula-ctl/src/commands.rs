//! Command implementations, grouped by subject.

pub(crate) mod access;
mod append;
pub(crate) mod authz;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod bundle;
pub(crate) mod calls;
pub(crate) mod check;
mod client_cells;
pub(crate) mod clients;
pub(crate) mod config;
pub(crate) mod dev;
pub(crate) mod durable;
pub(crate) mod events;
pub(crate) mod fleet;
pub(crate) mod forward;
pub(crate) mod generate;
mod group_lookup;
pub(crate) mod groups;
pub(crate) mod health;
mod history;
pub(crate) mod ids;
pub(crate) mod import;
pub(crate) mod inspect;
mod lines;
mod lock_run;
mod log_shares;
pub(crate) mod logs;
pub(crate) mod manage;
pub(crate) mod members;
pub(crate) mod mesh;
mod mesh_clients;
pub(crate) mod messages;
mod names;
mod paths;
pub(crate) mod plugin;
mod policy_deployment;
mod program;
mod program_output;
mod queues;
pub(crate) mod readings;
pub(crate) mod remote;
pub(crate) mod restart;
pub(crate) mod restore;
pub(crate) mod retained;
pub(crate) mod serve;
pub(crate) mod sites;
pub(crate) mod start;
pub(crate) mod state;
pub(crate) mod stop;
pub(crate) mod survey;
pub(crate) mod top;
pub(crate) mod trace;
pub(crate) mod validate;

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// Refresh interval of the spinner.
const QUIET: Duration = Duration::from_millis(300);

/// Shows a spinner with `what` as its label, if stderr is a terminal.
fn progress(what: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {msg} {elapsed}").expect("the template is constant");
    let bar = ProgressBar::new_spinner().with_style(style).with_message(what.to_owned());
    bar.enable_steady_tick(QUIET);
    bar
}
