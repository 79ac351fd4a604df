use std::future::pending;

use macula_testkit::in_time;

use super::*;

#[tokio::test]
async fn nodes_stop_one_at_a_time() {
    let start = async || Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let nodes = vec![(start().await, CancellationToken::new()), (start().await, CancellationToken::new())];
    let daemon = tokio::spawn(shut_down_on_request(nodes.clone(), pending()));
    for (node, stop) in nodes.iter().rev() {
        assert!(!daemon.is_finished() && !node.closed().is_cancelled());
        stop.cancel();
        in_time("the node stops", node.closed().cancelled()).await;
    }
    in_time("the daemon ends with its last node", daemon).await.unwrap().unwrap();
}
