//! End-to-end tests of `macula_ctl` with real processes. They share one binary to save compile time, except
//! for `fifty`, which takes measurements.
//!
//! Tests that need `/proc` or GNU tools are only compiled for Linux, and those that send signals only for Unix. On
//! Windows, the others need `cat`, `true` and `printenv` on the PATH, as in Git Bash.

#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports, reason = "some tests are left out"))]
#![allow(clippy::unwrap_used, reason = "test support functions fail by panicking too")]

#[path = "../support/mod.rs"]
mod support;

mod admin;
mod application;
mod attack;
mod authority;
mod backup;
mod bench;
mod bridge_failover;
mod calls;
mod causes;
mod certificates;
mod churn;
mod codes;
mod coordination;
mod dev;
mod devices;
mod directory;
mod discovery;
mod docs;
mod documents;
mod durable;
mod events;
#[cfg(target_os = "linux")]
mod everyday;
mod exactly_once;
mod fanout;
mod faults;
mod files;
mod fleet;
mod gateway;
mod gateway_tls;
mod guards;
mod health;
mod idle;
mod import;
mod input;
mod leader_calls;
mod lifecycle;
mod links;
mod logging;
mod members;
mod mesh;
mod mistakes;
mod objects;
mod operator;
mod platforms;
mod plugins;
mod production;
mod projects;
mod provisioning;
mod pubsub;
mod queues;
mod quick_start;
mod recovery;
mod refusals;
mod released;
mod restart;
mod rights;
mod saved_config;
mod serve;
mod sessions;
mod state;
mod strangers;
mod tables;
mod trace;
mod typed;
