use super::*;
use crate::pubsub::SubscribeOptions;

#[tokio::test(flavor = "multi_thread")]
async fn captures_need_their_log_and_clients_their_own_rights() {
    let dir = tempfile::tempdir().unwrap();
    let builder = Node::builder().name("van").listen("127.0.0.1:0").data_dir(dir.path());
    let node = builder.set("scope.enabled", "true").start().await.unwrap();
    node.log("readings").unwrap().capture("sites.van.meter.#").await.unwrap();
    let options = SubscribeOptions::default().durable("gateway.back_2eend.archive").unwrap();
    let _archive = node.subscribe_durable(node.realm(), "sites.van.meter.#", options).await.unwrap();
    let policy = |nodes: &str, durable: &str| {
        let text = format!(
            "[all_nodes]\npublish = ['#']\nsubscribe = ['#']\ndurable = ['#']\n{nodes}\n\
                 [user.'back.end']\nsubscribe = ['meter/#']\ndurable = ['{durable}']"
        );
        Policy::parse("policy", &text).unwrap()
    };
    let stopped = |nodes, durable| node.operator().disruptions(&policy(nodes, durable)).join("\n");

    assert_eq!(stopped("log = ['readings']", "meter/#"), "");
    let both = stopped("", "meter/hall");
    assert!(["capture `readings`", "`archive`", "back.end"].iter().all(|it| both.contains(it)), "{both}");
    let narrow = policy("log = ['#']\ndeny_subscribe = ['sites/van/meter/hall']", "meter/#");
    assert_eq!(node.operator().policy_warnings(&narrow, &[]).len(), 2);
    node.shutdown().await;
}
