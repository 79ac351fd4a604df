//! HTTP and WebSocket, over real sockets, with nodes of one mesh.

mod access;
mod pages;
mod requests;
mod site;
mod socket;
