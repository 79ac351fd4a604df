//! Operations issued immediately after startup wait until the node has joined the mesh.

use macula::pubsub::SubscribeOptions;
use macula::{Call, Decode, HandlerError, Node, Publish, Reply};

use crate::support::{addr_of, loopback};

async fn lamp(_: Call) -> Result<Reply, HandlerError> {
    Ok(Reply::new("on"))
}

/// Starts a node with `home` as its seed, without waiting for it to join.
async fn newcomer(home: &Node, name: &str) -> Node {
    let seed = addr_of(home);
    loopback().name(name).seed(&seed).start().await.unwrap()
}

#[tokio::test]
async fn lookups_right_after_startup_wait_for_the_join() {
    let home = loopback().name("early-home").start().await.unwrap();
    let _lamp = home.register("lamp", lamp).await.unwrap();
    home.publish_retained(Publish::new("home.light", "on").unwrap()).await.unwrap();

    let node = newcomer(&home, "early-subscriber").await;
    let mut light =
        node.subscribe_with_retained(node.realm(), "home.#", SubscribeOptions::default()).await.unwrap();
    assert_eq!((light.retained().queued, light.retained().failed), (1, 0));
    assert!(light.recv().await.is_some_and(|message| message.is_retained));

    let node = newcomer(&home, "early-reader").await;
    assert_eq!(node.retained(node.realm(), "home.light").await.unwrap().values.len(), 1);

    let node = newcomer(&home, "early-looker").await;
    assert_eq!(node.operator().providers("lamp").await.unwrap().len(), 1);

    let node = newcomer(&home, "early-caller").await;
    let answer = node.caller("lamp").unwrap().call("").await.unwrap();
    assert_eq!(answer.text().unwrap(), "on");
}

#[cfg(feature = "testing")]
#[tokio::test]
async fn closed_mesh_is_rejected_with_custom_layers() {
    use macula::StartError;
    use macula::layers::{LayerError, MemoryDirectoryNetwork, Transport as _};
    use macula::testing::MemoryNetwork;

    let dir = tempfile::tempdir().unwrap();
    let founder = Node::builder().listen("127.0.0.1:0").data_dir(dir.path()).start().await.unwrap();
    founder.operator().mesh().create("home", Vec::new()).await.unwrap();
    let ticket = founder.operator().mesh().invite(macula::mesh::Invite::new()).await.unwrap();
    founder.shutdown().await;

    let network = MemoryNetwork::new(1);
    let records = MemoryDirectoryNetwork::default();
    let on_quic = Node::builder().listen("127.0.0.1:0");
    for builder in [
        Node::builder().in_memory(&network).data_dir(dir.path()),
        Node::builder().in_memory(&network).ticket(&ticket.to_string()),
        on_quic
            .data_dir(dir.path())
            .directory(move |context| Ok(records.directory_of(context.transport.local()))),
    ] {
        let error = builder.start().await.unwrap_err();
        assert!(matches!(error, StartError::Layer(LayerError::Certificates { .. })), "{error}");
    }
}
