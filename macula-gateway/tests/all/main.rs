//! Integration tests that use the gateway through its client protocols.

#![allow(clippy::unwrap_used, reason = "support functions fail a test by panicking")]

mod footprint;
mod http;
mod links;
mod mqtt;
mod support;
