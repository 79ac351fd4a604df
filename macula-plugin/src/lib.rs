//! Deploys and runs WebAssembly plugins on the nodes of a Macula mesh. docs/reference/plugins.md is the manual.
//!
//! ```text
//!   operator ──► deploy ──► catalog (shared state) ──► reconciler ──► runner, one thread per plugin ──► sandbox
//!                           signed deployments,        verifies,      subscriptions, calls, timer,
//!                           modules, status reports    stores         journal
//! ```
//!
//! [`open`] attaches a host to a node. [`Operator::plugins`](macula::Operator::plugins) then deploys and inspects
//! plugins. The [`sandbox`] also works without a node.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let wasm = wat::parse_str(r#"(module (memory (export "memory") 1) (func (export "macula_abi_1"))
//! #     (func (export "on_message") (result i32) (i32.const 0)))"#)?;
//! let node = macula::Node::builder().listen("127.0.0.1:0").data_dir(dir.path()).start().await?;
//! node.operator().set_config("plugins.enabled", "true")?;
//! let plugins = macula_plugin::open(&node).await;
//!
//! let mut spec = macula::plugin::PluginSpec::default();
//! spec.on.push("raw.#".into());
//! assert_eq!(plugins.deploy("celsius", wasm.into(), spec).await?.version, 1);
//! # node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! This crate must not depend on the gateway, HTTP or the command line.

#![warn(missing_debug_implementations)]

mod bindings;
mod catalog;
mod deploy;
mod deployment;
mod failure_detector;
mod host;
mod metrics;
mod monitor;
mod reconciler;
mod remote_logs;
mod runner;
pub mod sandbox;
mod shared;
mod storage;
mod sys;

pub use bindings::check_plugin_name;
pub use host::open;
