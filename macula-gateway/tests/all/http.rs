//! Tests of the HTTP and WebSocket API over real sockets.

mod access;
mod client;
mod durable;
mod graphql;
mod origins;
mod proxies;
mod requests;
mod resume;
mod scopes;
mod socket;
mod spelling;
mod strict;
mod tunnel;
