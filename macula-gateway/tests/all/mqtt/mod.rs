//! Tests of the MQTT server over real sockets.

mod access;
mod conformance;
mod disconnect;
mod interop;
mod mosquitto;
mod needs_mosquitto;
mod probe;
mod websocket;
