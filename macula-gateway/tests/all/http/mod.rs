//! HTTP and WebSocket, over real sockets, with nodes of one mesh.

mod access;
mod pages;
mod proxies;
mod requests;
mod resume;
mod site;
mod socket;
mod strict;
