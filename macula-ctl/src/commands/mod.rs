//! One module for each group of commands.

pub(crate) mod access;
mod append;
pub(crate) mod authz;
pub(crate) mod bench;
pub(crate) mod bundle;
pub(crate) mod calls;
pub(crate) mod check;
pub(crate) mod checkup;
pub(crate) mod clients;
pub(crate) mod dev;
pub(crate) mod events;
pub(crate) mod generate;
pub(crate) mod groups;
pub(crate) mod health;
mod hold;
mod ids;
pub(crate) mod inspect;
mod lines;
pub(crate) mod logs;
pub(crate) mod manage;
pub(crate) mod members;
pub(crate) mod mesh;
pub(crate) mod messages;
mod names;
pub(crate) mod outside;
mod program;
pub(crate) mod retained;
mod script;
pub(crate) mod serve;
pub(crate) mod start;
pub(crate) mod state;
pub(crate) mod stop;
pub(crate) mod survey;
pub(crate) mod top;
pub(crate) mod trace;
mod written;

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// How long something may take before its progress is shown.
const QUIET: Duration = Duration::from_millis(300);

/// Shows on stderr that something is going on. Draws nothing where stderr is no terminal.
fn progress(what: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {msg} {elapsed}").expect("the template is constant");
    let bar = ProgressBar::new_spinner().with_style(style).with_message(what.to_owned());
    bar.enable_steady_tick(QUIET);
    bar
}
