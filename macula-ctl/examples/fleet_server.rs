//! A fleet's server that applies a fleet file, and prints each change of a site's state:
//!
//! ```console
//! $ cargo run -p macula-ctl --example fleet_server -- fleet.toml
//! $ macula_ctl --node hub fleet image --name-from node > site.toml
//! $ macula_ctl start --name van --config site.toml
//! ```

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use macula::Node;
use macula::config::fleet;
use macula_console::{Admin, ApplyOptions, Control};
use macula_gateway::WithGateway;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let path: PathBuf = std::env::args_os().nth(1).ok_or("usage: fleet_server FILE")?.into();
    // The gateway hashes the file's passwords.
    let node = Node::builder().name("hub").persistent().gateway().start().await?;
    if node.operator().mesh().info().is_none() {
        node.operator().mesh().create("fleet", Vec::new()).await?;
    }
    let stop = CancellationToken::new();
    let control = Control::new(stop.clone(), |_| Err("this program has no log".into()));
    let admin = Admin::bind(node.operator().admin_socket(), node.clone(), control)?;
    let rollout = admin.rollout();
    tokio::spawn(admin.serve());

    let version = rollout.apply(&fleet::read(&path)?, ApplyOptions::default().batch(5)).await?;
    println!("applied version {version}");
    let mut states = HashMap::new();
    while stop.run_until_cancelled(sleep(Duration::from_secs(1))).await.is_some() {
        for site in rollout.sites() {
            if states.insert(site.id, site.state) != Some(site.state) {
                println!("{}: {:?} {}", site.name, site.state, site.problem.unwrap_or_default());
            }
        }
    }
    node.shutdown().await;
    Ok(())
}
