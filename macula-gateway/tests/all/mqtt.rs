//! Tests of the MQTT server.

mod access;
mod conformance;
mod deferred_writes;
mod disconnect;
mod download;
mod durable;
mod fleet;
mod interop;
mod large_retained;
mod local_first;
mod long_queues;
pub(crate) mod mosquitto;
mod moves;
mod needs_mosquitto;
mod order;
mod outages;
mod policy;
mod probe;
mod properties;
mod replacement;
mod restarts;
mod retirement;
mod scopes;
mod simulated;
mod sites;
mod stale_values;
mod websocket;
