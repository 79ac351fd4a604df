//! A second mesh, which gets all numbered messages through a link and keeps them in a durable subscription.
//!
//! The link uses a loopback socket. The kernel delivers its data at once, so the run stays repeatable.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use macula::Node;
use macula_gateway::testing::TestMesh;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::World;
use super::archive::{self, GATEWAY};
use super::history::{Event, Presence};

const NAME: &str = "linked";

/// Time for the link to connect and subscribe.
const SETUP_TIME: Duration = Duration::from_secs(3);

/// Starts the other mesh, and configures the link on a gateway that has yet to start.
pub(super) async fn start(world: &Rc<World>, seed: u64) {
    let data_dir = world.cluster.data_dir(GATEWAY);
    let builder = Node::builder().data_dir(data_dir.with_file_name(NAME)).set("gateway.http", "127.0.0.1:0");
    let remote = Box::pin(TestMesh::new(!seed).gateway(builder)).await;
    let target = remote.node().operator().gateway().expect("the gateway is attached").open()[0].addr;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("the socket is bound");
    spawn_local(accept(world.clone(), listener, target));
    let links = format!("[{NAME}]\nurl = \"http://{address}\"\nsend = [\"{}\"]\n", archive::pattern(world));
    fs::create_dir_all(&data_dir)
        .and_then(|()| fs::write(data_dir.join("links.toml"), links))
        .expect("the links file should be written");
    let world = world.clone();
    spawn_local(async move {
        sleep(SETUP_TIME).await;
        world.recorder.record(NAME, Event::Connected { gateway: GATEWAY, session: Presence::Absent });
        archive::read(&world, NAME, remote.node(), &mut BTreeSet::new()).await;
        world.recorder.record(NAME, Event::Failure("has lost its subscription".to_owned()));
    });
}

async fn accept(world: Rc<World>, listener: TcpListener, target: SocketAddr) {
    while let Ok((stream, _)) = listener.accept().await {
        spawn_local(relay(world.clone(), stream, target));
    }
}

/// Relays a connection until its gateway crashes. The tasks of a crashed node keep running for a moment.
async fn relay(world: Rc<World>, mut near: TcpStream, target: SocketAddr) -> io::Result<()> {
    // The link connects while its gateway is still starting.
    sleep(Duration::from_millis(1)).await;
    let Some((_, exited)) = world.cluster.node(GATEWAY) else { return Ok(()) };
    let mut far = TcpStream::connect(target).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    tokio::select! {
        biased;
        () = exited.cancelled() => Ok(()),
        copied = copy_bidirectional(&mut near, &mut far) => copied.map(drop),
    }
}
