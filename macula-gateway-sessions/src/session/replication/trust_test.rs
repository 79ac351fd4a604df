use macula::authorization::Policy;
use serde_json::json;

use super::*;

fn session(pattern: &str, will: Option<&str>) -> SavedSession {
    let will = will.map(
        |topic| json!({ "topic": topic, "payload": "", "quality": 0, "retain": false, "delay_secs": 0 }),
    );
    let subscriptions = [json!({ "pattern": pattern, "quality": 1 })];
    let session = json!({ "user": "anna", "id": "a", "expires_after_secs": 1, "subscriptions": subscriptions, "will": will });
    serde_json::from_value(session).unwrap()
}

#[tokio::test]
async fn a_session_is_shared_only_with_nodes_that_have_its_rights() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let other = NodeId::from_bytes([1; 32]);
    let full = NodeId::from_bytes([2; 32]);
    let filter = |id| NoteFilter::of(Gateway::new(node.clone(), id));
    let mut others = filter(other);
    assert!(others.allows(&Note::Session(session("#", Some("a")))), "there is no policy");

    let policy =
        format!("[everybody]\nsubscribe = [\"home.#\"]\n[node.{full}]\ncall = [\"{SESSIONS_PROCEDURE}\"]\n");
    node.operator().set_policy(Some(Policy::parse("test", &policy).unwrap()));
    assert!(others.allows(&Note::Session(session("home.*", None))));
    let done = Note::Done {
        lost: None,
        dropped: None,
        of: WireName::from(&session("", None).name()),
        message: 1,
        spans: Vec::new(),
        legacy_range: None,
    };
    assert!(others.allows(&done));
    for secret in [session("garage.*", None), session("home.*", Some("home.door"))] {
        assert!(!others.allows(&Note::Session(secret.clone())), "{secret:?}");
        assert!(!others.allows(&done), "later notes are withheld too");
        assert!(filter(full).allows(&Note::Session(secret)), "the policy trusts it");
    }
    assert!(others.allows(&Note::Session(session("home.*", None))) && others.allows(&done));
    let one_more = |pattern| {
        let mut session = session(pattern, None);
        let of = WireName::from(&session.name());
        let subscription = session.subscriptions.remove(0);
        Note::Subscription { of, subscription, has_ended: false, revision: 0 }
    };
    assert!(others.allows(&one_more("home.door")));
    assert!(!others.allows(&one_more("garage.door")));
    assert!(!others.allows(&one_more("home.window")) && !others.allows(&done));
    node.shutdown().await;
}

#[tokio::test]
async fn a_broad_subscription_is_shared_with_nodes_that_may_read_its_allowed_part() {
    let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
    let enough = NodeId::from_bytes([1; 32]);
    let less = NodeId::from_bytes([2; 32]);
    let policy = format!(
        "[everybody]\nsubscribe = ['home.#']\n[node.{}]\nsubscribe = ['#']\n[node.{less}]\ndeny_subscribe = ['home.door']\n",
        node.node_id()
    );
    node.operator().set_policy(Some(Policy::parse("test", &policy).unwrap()));
    let note = Note::Session(session("#", None));
    assert!(NoteFilter::of(Gateway::new(node.clone(), enough)).allows(&note));
    assert!(!NoteFilter::of(Gateway::new(node.clone(), less)).allows(&note));
    node.shutdown().await;
}
