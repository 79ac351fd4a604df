//! A program can start a new node as soon as `Node::shutdown` has returned.

use std::path::Path;

use macula::Node;
use macula::coordination::LogOffset;
use macula_console::WithAdmin as _;
use macula_gateway::WithGateway as _;
use macula_testkit::reserve_addr;

use crate::gateway::Device;

/// Listen addresses of a node.
struct Addrs {
    mesh: String,
    mqtt: String,
    admin: String,
}

async fn start(dir: &Path, addrs: &Addrs, on_this_runtime: bool) -> Node {
    let builder = Node::builder()
        .data_dir(dir.join("data"))
        .listen(&addrs.mesh)
        .set("gateway.mqtt", addrs.mqtt.as_str())
        .set("admin.http", addrs.admin.as_str())
        .set("admin.socket", dir.join("admin.sock").to_str().unwrap())
        .admin()
        .gateway();
    let builder = if on_this_runtime { builder.on_this_runtime() } else { builder };
    builder.start().await.unwrap()
}

#[tokio::test]
async fn shutdown_releases_files_and_ports_while_handles_are_alive() {
    let dir = tempfile::tempdir().unwrap();
    let addr = || reserve_addr().to_string();
    let addrs = Addrs { mesh: addr(), mqtt: addr(), admin: addr() };
    let mut stale_handles = Vec::new();
    for run in 0..4 {
        let node = start(dir.path(), &addrs, run >= 2).await;
        let log = node.log("runs").unwrap();
        assert_eq!(log.append("started").await.unwrap(), LogOffset(run));
        let counter = node.state().counter("runs").await.unwrap();
        counter.add(1).await.unwrap();
        assert_eq!(counter.value(), run as i64 + 1);
        let mqtt = addrs.mqtt.clone();
        let resumed = tokio::task::spawn_blocking(move || Device::resume(&mqtt, "sensor", None).1);
        assert_eq!(resumed.await.unwrap(), run > 0, "the session is on disk");
        node.shutdown().await;
        stale_handles.push((node, log, counter));
    }
}
