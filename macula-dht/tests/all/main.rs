//! Integration tests for both directory implementations and the example program.

#![cfg(feature = "kademlia")]

mod alone;
mod kademlia_conformance;
mod kademlia_driver;
mod memory_conformance;
mod mesh;
mod pipelining;
