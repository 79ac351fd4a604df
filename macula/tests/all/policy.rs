//! A node enforces its policy on itself and on its peers, regardless of their own policies.

use std::fs;

use macula::Decode;
use macula::authorization::{Permission, Policy, Principal};
use macula::mesh::Invite;

use crate::support::{addr_of, loopback};

fn policy(publish: &str) -> String {
    format!("[everybody]\nsubscribe = [\"#\"]\npublish = [{publish}]\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_drops_forbidden_messages_until_policy_allows_them() {
    let parsed = |publish| Policy::parse("test", &policy(publish)).unwrap();
    let strict = loopback().policy(parsed("\"open\"")).start().await.unwrap();
    let free = loopback().start().await.unwrap();
    free.join(&addr_of(&strict)).await.unwrap();
    let mut received = strict.subscribe("#").await.unwrap();
    for (topic, text) in [("secret", "1"), ("open", "2")] {
        assert_eq!(free.publish(topic, text).await.unwrap().peers, 1, "the sender has no policy");
    }
    // Both messages used one connection, so the first would have arrived by now.
    assert_eq!(received.recv().await.unwrap().text().unwrap(), "2");

    strict.operator().set_policy(Some(parsed("\"open\", \"secret\"")));
    free.publish("secret", "3").await.unwrap();
    assert_eq!(received.recv().await.unwrap().text().unwrap(), "3");
    free.shutdown().await;
    strict.shutdown().await;
}

#[tokio::test]
async fn missing_policy_fails_start_and_invalid_reload_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("policy.toml");
    let path = file.to_str().unwrap();
    let start = || loopback().set("security.policy_file", path).start();
    let missing = start().await.unwrap_err().to_string();
    assert!(missing.contains("`security.policy_file` is") && missing.contains("(os error 2)"), "{missing}");

    fs::write(&file, policy("\"a\"")).unwrap();
    let node = start().await.unwrap();
    assert!(
        node.publish("b", "").await.unwrap_err().to_string().contains("no rule in [everybody] allows it")
    );
    fs::write(&file, policy("a")).unwrap();
    let broken = node.operator().set_config("security.policy_file", path).unwrap_err().to_string();
    assert!(broken.contains("policy.toml:3: not valid TOML"), "{broken}");
    assert!(node.publish("a", "").await.is_ok() && node.publish("b", "").await.is_err());

    node.operator().set_config("security.policy_file", "").unwrap();
    assert!(node.operator().policy().policy.is_none() && node.publish("b", "").await.is_ok());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_uses_roles_from_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let builder = |name: &str| loopback().name(name).data_dir(dir.path().join(name));
    let entry = builder("entry").start().await.unwrap();
    entry.operator().mesh().create("home", Vec::new()).await.unwrap();
    let rules = "[everybody]\nsubscribe = [\"#\"]\n[role.sensor]\npublish = [\"#\"]\n";
    entry.operator().set_policy(Some(Policy::parse("test", rules).unwrap()));
    let mut received = entry.subscribe("#").await.unwrap();
    let wanted = Permission::new("publish", "a").unwrap();
    let mut nodes = Vec::new();
    for role in ["display", "sensor"] {
        let ticket = entry.operator().mesh().invite(Invite::new().role(role)).await.unwrap().to_string();
        let node = builder(role).ticket(&ticket).start().await.unwrap();
        node.joined().await.unwrap();
        assert_eq!(node.publish("a", role).await.unwrap().peers, 1, "the sender has no policy");
        let explained = entry.operator().explain(&Principal::Node(node.node_id()), &entry.realm(), &wanted);
        assert_eq!(explained.is_allowed, role == "sensor", "{explained:?}");
        nodes.push(node);
    }
    assert_eq!(received.recv().await.unwrap().text().unwrap(), "sensor");
    for node in nodes {
        node.shutdown().await;
    }
    entry.shutdown().await;
}
