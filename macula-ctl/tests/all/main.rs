//! `macula_ctl` as its users meet it: real processes, a file a subject. One program, since each further one costs its own
//! compiling; `fifty` has one for itself, since it measures.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking, in its own functions too")]

#[path = "../support/mod.rs"]
mod support;

mod admin;
mod application;
mod attack;
mod authority;
mod bench;
mod calls;
mod causes;
mod certificates;
mod churn;
mod codes;
mod coordination;
mod devices;
mod directory;
mod discovery;
mod docs;
mod documents;
mod events;
mod exactly_once;
mod fanout;
mod faults;
mod files;
mod gateway;
mod health;
mod input;
mod leader_calls;
mod links;
mod logging;
mod members;
mod mesh;
mod mistakes;
mod objects;
mod operator;
mod production;
mod projects;
mod pubsub;
mod quick_start;
mod recovery;
mod refusals;
mod released;
mod restart;
mod serve;
mod sessions;
mod state;
mod strangers;
mod tables;
mod trace;
mod typed;
