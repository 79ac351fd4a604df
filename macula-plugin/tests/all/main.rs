//! Tests of plugins through the public API, with guests in the WebAssembly text format.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod faults;
mod mesh;
mod node;
mod sandbox;
mod support;
