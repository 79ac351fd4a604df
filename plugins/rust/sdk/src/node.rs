//! The node that runs the plugin.

use std::time::Duration;

use crate::abi::{self, Field, Table};

/// Returns the node's name.
pub fn name() -> String {
    abi::read_text(Field::NodeName)
}

/// Returns the value of one of the node's tags.
pub fn tag(name: &str) -> Option<String> {
    abi::get_text(Table::Tags, name)
}

/// Returns the time since the Unix epoch, in whole milliseconds. `SystemTime::now` panics in a plugin.
pub fn unix_time() -> Duration {
    Duration::from_millis(abi::now().try_into().unwrap_or(0))
}
