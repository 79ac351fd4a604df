//! The plugin's settings, which the operator passes as `--set NAME=VALUE`.

use std::fmt::Display;
use std::str::FromStr;

use crate::Result;
use crate::abi::{self, Table};

/// Returns the value of a setting.
pub fn get(name: &str) -> Option<String> {
    abi::get_text(Table::Settings, name)
}

/// Parses a setting. Returns `None` if it is missing, and an error that names it if it is invalid.
pub fn parse<T: FromStr<Err: Display>>(name: &str) -> Result<Option<T>> {
    let Some(value) = get(name) else { return Ok(None) };
    value.parse().map(Some).map_err(|cause| format!("invalid setting {name}={value}: {cause}").into())
}
