//! A publisher that has no data directory.

use std::time::Duration;

use macula::Node;
use macula_testkit::{in_time, wait_until};

use crate::support::addr_of;

#[tokio::test]
async fn longest_duration_works_for_a_publisher_without_an_outbox() {
    let folder = tempfile::tempdir().unwrap();
    let first = Node::builder().listen("127.0.0.1:0").data_dir(folder.path()).start().await.unwrap();
    let _archive = first.durable_subscription("archive", "news").await.unwrap();
    let node = Node::builder().listen("127.0.0.1:0").seed(&addr_of(&first)).start().await.unwrap();
    wait_until("the subscription is known", || !node.operator().backlogs().is_empty()).await;
    let message = macula::Publish::new("news", "text").unwrap();
    in_time("the acknowledgement", node.publish_acknowledged(message, Duration::MAX)).await.unwrap();
    first.shutdown().await;
}
