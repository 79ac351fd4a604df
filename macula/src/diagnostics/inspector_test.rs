use macula_rpc::{Call, Reply};

use super::*;
use crate::Node;
use crate::diagnostics::Health;

#[tokio::test]
async fn inspector_sees_members_and_providers_without_joining() {
    let first = Node::builder().name("edge").listen("127.0.0.1:0").tag("room", "kitchen");
    let first = first.start().await.unwrap();
    let addr = first.listen_addrs()[0].to_string();
    let second = Node::builder().listen("127.0.0.1:0").seed(&addr).start().await.unwrap();
    second.joined().await.unwrap();
    let answer = |_: Call| async { Ok::<_, macula_rpc::HandlerError>(Reply::new("")) };
    let _offer = second.register("math.add", answer).await.unwrap();

    let inspector = MeshInspector::new(&Config::default()).unwrap();
    let members = inspector.members(&addr).await.unwrap();
    let ids: Vec<_> = members.iter().map(Member::id).collect();
    assert_eq!(ids, first.members().iter().map(Member::id).collect::<Vec<_>>());
    let own = members.iter().find(|member| member.id() == first.node_id()).unwrap();
    assert_eq!((own.tags["room"].as_str(), &own.contact.addrs), ("kitchen", &first.listen_addrs()));
    assert_eq!((own.tags.len(), inspector.name_of(&own.id()).as_deref()), (1, Some("edge")));
    let providers = inspector.providers(&addr, Realm::default(), "math.add").await.unwrap();
    assert_eq!(providers.iter().map(|info| info.contact.id).collect::<Vec<_>>(), [second.node_id()]);

    let inspector_id = inspector.transport.local().id;
    assert!(first.operator().peers().iter().any(|peer| peer.id == inspector_id), "it is connected");
    inspector.leave().await;
    for node in [&first, &second] {
        let is_known = |members: &[Member]| members.iter().any(|member| member.id() == inspector_id);
        assert!(!is_known(&node.members()) && !is_known(&node.operator().gone_members()));
        let table = node.operator().routing_table().await.unwrap();
        assert!(
            table
                .buckets
                .iter()
                .flat_map(|bucket| &bucket.contacts)
                .all(|entry| entry.contact.id != inspector_id)
        );
        assert!(node.operator().groups().iter().all(|group| group.group.is_none()));
        assert_eq!(node.operator().health(), Health::Healthy);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn inspector_without_common_realm_is_refused() {
    let node = Node::builder().listen("127.0.0.1:0").realm("factory").start().await.unwrap();
    let inspector = MeshInspector::new(&Config::default()).unwrap();
    let refusal = inspector.members(&node.listen_addrs()[0].to_string()).await.unwrap_err().to_string();
    assert!(refusal.contains("no realm in common"), "{refusal}");
    inspector.leave().await;
    node.shutdown().await;
}
