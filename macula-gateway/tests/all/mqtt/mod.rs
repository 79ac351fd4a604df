//! MQTT.

mod access;
mod beside_mosquitto;
mod brokers;
mod endings;
mod probe;
mod programs;
mod statements;
mod websocket;
