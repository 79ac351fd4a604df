//! Elections, locks, logs, votes and shared state without the right to any of them.

use macula::{GroupStatus, Publish};

use super::*;

type Outcome = wire::GroupOutcome;

async fn told(peer: &Peer, question: wire::GroupQuestion, payload: Vec<u8>) -> (wire::GroupTold, Bytes) {
    let ask = wire::GroupAsk { question: question.into(), ..wire::GroupAsk::default() };
    let frame = Frame::new(FrameKind::GROUP_ASK, &ask, payload.into()).unwrap();
    let told = peer.ask(frame).await.unwrap();
    (told.header().unwrap(), told.into_payload())
}

fn request(kind: wire::object_request::Kind) -> Vec<u8> {
    wire::ObjectRequest { kind: Some(kind) }.encode_to_vec()
}

#[tokio::test]
async fn it_learns_of_no_group_and_gets_no_session_lock_or_log() {
    use wire::GroupQuestion as Question;
    use wire::object_request::Kind;
    let scene = Scene::new(&[]).await;
    scene.victim.log("orders").unwrap().append("first").await.unwrap();
    let open = request(Kind::SessionOpen(wire::SessionOpen { nonce: 1, ttl_ms: 15_000 }));
    let append = request(Kind::LogOpenWriter(wire::LogOpenWriter { log: "orders".into(), nonce: 1 }));
    let objects = wire::GroupObjects::LogEntries.into();
    let read = wire::GroupLook { objects, name: "orders".into(), from: 0, list: false }.encode_to_vec();
    let questions = [
        (Question::Where, Vec::new()),
        (Question::Request, open.clone()),
        (Question::Request, append),
        (Question::Look, read.clone()),
    ];
    for (question, payload) in questions {
        let (told, answer) = told(&scene.hostile, question, payload).await;
        assert_eq!(told.outcome(), Outcome::Forbidden, "{question:?}");
        assert!(told.voters.is_empty() && told.group_high == 0 && answer.is_empty(), "{told:?}");
    }
    scene.assert_refused("take part");
    scene.assert_refused("use elections, locks and logs");

    let (told_friend, _) = told(&scene.friend, Question::Request, open).await;
    assert_eq!(told_friend.outcome(), Outcome::Done);
    let (_, seen) = told(&scene.friend, Question::Look, read).await;
    assert_eq!(wire::GroupSeen::decode(seen).unwrap().entries[0].entry, "first");
}

async fn open_session(peer: &Peer) -> Option<wire::LogPlace> {
    let open = wire::SessionOpen { nonce: 1, ttl_ms: 15_000 };
    let open = request(wire::object_request::Kind::SessionOpen(open));
    let (opened, answer) = told(peer, wire::GroupQuestion::Request, open).await;
    assert_eq!(opened.outcome(), Outcome::Done);
    match wire::ObjectAnswer::decode(answer).unwrap().kind {
        Some(wire::object_answer::Kind::SessionOpened(opened)) => opened.session,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn whoever_may_no_more_have_what_it_holds_loses_its_session() {
    use wire::GroupQuestion as Question;
    let scene = Scene::new(&["use elections"]).await;
    scene.victim.log("orders").unwrap().append("first").await.unwrap();
    let session = open_session(&scene.friend).await;
    let election = "boss".into();
    let value = Bytes::new();
    let stand = wire::ElectionCampaign { session, election, request: 1, value };
    let stand = request(wire::object_request::Kind::ElectionCampaign(stand));
    assert_eq!(told(&scene.friend, Question::Request, stand).await.0.outcome(), Outcome::Done);
    let keep = |number| wire::SessionKeepAlive { session, number }.encode_to_vec();
    assert_eq!(told(&scene.friend, Question::KeepAlive, keep(1)).await.0.outcome(), Outcome::Done);
    *scene.guard.also_barred.lock() = Some(scene.friend.id());
    scene.guard.generation.fetch_add(1, SeqCst);
    let (refused, _) = told(&scene.friend, Question::KeepAlive, keep(2)).await;
    assert_eq!(refused.outcome(), Outcome::Forbidden);
    assert!(refused.text.contains("stand in election `boss`"), "{}", refused.text);
}

#[tokio::test]
async fn what_may_be_used_is_told_apart_by_name() {
    use wire::GroupQuestion as Question;
    use wire::object_request::Kind;
    let scene = Scene::new(&["use elections", "use log `open`", "take part"]).await;
    for log in ["orders", "open"] {
        scene.victim.log(log).unwrap().append("first").await.unwrap();
    }
    let session = open_session(&scene.hostile).await;
    let lock = wire::LockAcquire { session, lock: "till".into(), request: 1, shared: false, wait: false };
    let election =
        wire::ElectionCampaign { session, election: "boss".into(), request: 2, value: Bytes::new() };
    for kind in [Kind::LockAcquire(lock), Kind::ElectionCampaign(election)] {
        let (told, _) = told(&scene.hostile, Question::Request, request(kind)).await;
        assert_eq!(told.outcome(), Outcome::Forbidden, "{}", told.text);
    }
    scene.assert_refused("take lock `till`");
    scene.assert_refused("stand in election `boss`");

    let logs = wire::GroupLook { objects: wire::GroupObjects::Logs.into(), list: true, ..Default::default() };
    let (_, seen) = told(&scene.hostile, Question::Look, logs.encode_to_vec()).await;
    let seen = wire::GroupSeen::decode(seen).unwrap().logs;
    assert_eq!(seen.iter().map(|log| log.log.as_str()).collect::<Vec<_>>(), ["open"]);

    let group = scene.victim.groups()[0].group.unwrap().0;
    let group_high = (group >> 64) as u64;
    let group_low = group as u64;
    let logs = vec!["open".into(), "orders".into()];
    let watch = wire::GroupWatch { group_high, group_low, logs, ..wire::GroupWatch::default() };
    let watch = frame(FrameKind::GROUP_WATCH, &watch, "");
    let (_watching, mut changes) = scene.hostile.transport.stream(scene.hostile.victim, watch).await.unwrap();
    let watched: wire::GroupChange = changes.recv().await.unwrap().unwrap().header().unwrap();
    assert!(matches!(
        watched.change,
        Some(wire::group_change::Change::Log(wire::ChangedLog { log, .. })) if log == "open"
    ));
    scene.assert_refused("use log `orders`");
}

/// Asks for a vote, or, if it is no trial, also says that it leads.
async fn stand(peer: &Peer, member: &GroupStatus, trial: bool) -> [Option<Frame>; 2] {
    let group = member.group.0;
    let storage = member.me.storage;
    let group_high = (group >> 64) as u64;
    let group_low = group as u64;
    let node = Bytes::copy_from_slice(peer.id().as_bytes());
    let voter = Some(wire::RaftVoter { node, storage: 1 });
    let ballot = Some(wire::RaftBallot { term: member.term + 5, voter, elected: !trial });
    let last = Some(wire::RaftPosition { term: member.term + 5, index: 1_000 });
    let vote = wire::RaftVoteRequest {
        group_high,
        group_low,
        ballot: ballot.clone(),
        last,
        trial,
        storage,
        ..wire::RaftVoteRequest::default()
    };
    let voted = peer.ask(frame(FrameKind::RAFT_VOTE, &vote, "")).await;
    let append = wire::RaftAppend { group_high, group_low, ballot, storage, ..wire::RaftAppend::default() };
    let appended = if trial { None } else { peer.ask(frame(FrameKind::RAFT_APPEND, &append, "")).await };
    [voted, appended]
}

#[tokio::test]
async fn it_neither_votes_nor_leads() {
    let scene = Scene::new(&[]).await;
    scene.victim.log("orders").unwrap().append("first").await.unwrap();
    let member = scene.victim.groups()[0].member.clone().unwrap();
    assert_eq!(stand(&scene.hostile, &member, false).await, [None, None]);
    scene.assert_refused("be a member of the group");
    scene.victim.log("orders").unwrap().append("second").await.unwrap();
    let now = scene.victim.groups()[0].member.clone().unwrap();
    assert_eq!((now.term, now.leader), (member.term, Some(member.me)), "nothing has changed");
    assert!(stand(&scene.friend, &member, true).await[0].is_some(), "others are answered");
}

/// A message about shared state: that its sender follows an object.
fn follow(kind: u8, name: &str) -> Frame {
    let mut payload = vec![0, 4, 1, kind, name.len() as u8];
    payload.extend(name.as_bytes());
    // It has nothing of it.
    payload.push(0);
    Frame::new(FrameKind::STATE, &(), payload.into()).unwrap()
}

#[tokio::test]
async fn it_reads_neither_retained_values_nor_shared_state() {
    let mut scene = Scene::new(&[]).await;
    let retained = Publish::new("door.code", "retained secret").unwrap();
    scene.victim.publish_retained(retained).await.unwrap();
    let shared = scene.victim.state().lww("pin").await.unwrap();
    shared.set("shared secret").await.unwrap();
    for (kind, name, secret) in [(6, "door.code", "retained secret"), (1, "pin", "shared secret")] {
        scene.hostile.tell(LaneId::STATE, follow(kind, name)).await;
        scene.friend.tell(LaneId::STATE, follow(kind, name)).await;
        scene.friend.hears_of(secret).await;
        let answer = scene.hostile.hears(FrameKind::STATE).await;
        assert!(!holds(&answer, secret) && !scene.hostile.has_heard(secret));
    }
    scene.assert_refused("subscribe to `door.code`");
    scene.assert_refused("use shared state `pin`");
}

/// It is a node as all others, and says like them that it keeps retained values.
#[tokio::test]
async fn a_keeper_gets_no_retained_value_that_it_may_not_read() {
    let nosy = Node::builder().name("nosy").listen("127.0.0.1:0").start().await.unwrap();
    let guard = Guard::new(nosy.node_id(), &["announce", "keep"]);
    let start = |name: &str| {
        let builder = Node::builder().name(name).listen("127.0.0.1:0").gate(guard.clone());
        builder.seed(&nosy.listen_addrs()[0].to_string()).start()
    };
    let publisher = start("publisher").await.unwrap();
    let subscriber = start("subscriber").await.unwrap();
    let retain = || publisher.publish_retained(Publish::new("door.code", "1234").unwrap());
    while retain().await.unwrap().holders < 2 {
        tokio::time::sleep(Duration::from_millis(5)).await; // tidy: allow(sleep): they hear of each other soon
    }
    let found = async |node: &Node| node.retained(node.realm(), "door.*").await.unwrap().values.len();
    assert_eq!((found(&subscriber).await, found(&nosy).await), (1, 0));
    assert_eq!(retain().await.unwrap().holders, 2);
}
