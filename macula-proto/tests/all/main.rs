//! Tests that cover every wire message. They share one binary, because `schema` instantiates all codecs.

#[path = "../schema/mod.rs"]
mod schema;

mod allocation;
mod proto_rules;
mod protocol_page;
mod roundtrip;
