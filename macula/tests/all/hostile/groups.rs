//! Unauthorized access to elections, locks, logs, Raft and shared state.

use macula::Publish;
use macula::coordination::GroupStatus;
use macula_testkit::wait_for;

use super::*;
use crate::support::addr_of;

type Outcome = wire::GroupOutcome;

async fn ask_group(peer: &Peer, question: wire::GroupQuestion, payload: Vec<u8>) -> (wire::GroupTold, Bytes) {
    let ask = wire::GroupAsk { question: question.into(), ..wire::GroupAsk::default() };
    let frame = Frame::new(FrameKind::GROUP_ASK, &ask, payload.into()).unwrap();
    let response = peer.ask(frame).await.unwrap();
    (response.header().unwrap(), response.into_payload())
}

fn request(kind: wire::object_request::Kind) -> Vec<u8> {
    wire::ObjectRequest { kind: Some(kind) }.encode_to_vec()
}

#[tokio::test]
async fn group_discovery_sessions_and_logs_are_refused() {
    use wire::GroupQuestion as Question;
    use wire::object_request::Kind;
    let fixture = Fixture::new(&[]).await;
    fixture.victim.log("orders").unwrap().append("first").await.unwrap();
    let open = request(Kind::SessionOpen(wire::SessionOpen { nonce: 1, ttl_ms: 15_000 }));
    let append = request(Kind::LogOpenWriter(wire::LogOpenWriter { log: "orders".into(), nonce: 1 }));
    let objects = wire::GroupObjects::LogEntries.into();
    let read = wire::GroupLook { objects, name: "orders".into(), ..Default::default() }.encode_to_vec();
    let questions = [
        (Question::Where, Vec::new()),
        (Question::Request, open.clone()),
        (Question::Request, append),
        (Question::Look, read.clone()),
    ];
    for (question, payload) in questions {
        let (response, answer) = ask_group(&fixture.hostile, question, payload).await;
        assert_eq!(response.outcome(), Outcome::Forbidden, "{question:?}");
        assert!(response.voters.is_empty() && response.group_high == 0 && answer.is_empty(), "{response:?}");
    }
    fixture.assert_refused("take part");
    fixture.assert_refused("use elections, locks and logs");

    let (friend_response, _) = ask_group(&fixture.friend, Question::Request, open).await;
    assert_eq!(friend_response.outcome(), Outcome::Done);
    let (_, seen) = ask_group(&fixture.friend, Question::Look, read).await;
    assert_eq!(wire::GroupSeen::decode(seen).unwrap().entries[0].entry, "first");
}

async fn open_session(peer: &Peer) -> Option<wire::LogPlace> {
    let open = wire::SessionOpen { nonce: 1, ttl_ms: 15_000 };
    let open = request(wire::object_request::Kind::SessionOpen(open));
    let (opened, answer) = ask_group(peer, wire::GroupQuestion::Request, open).await;
    assert_eq!(opened.outcome(), Outcome::Done);
    match wire::ObjectAnswer::decode(answer).unwrap().kind {
        Some(wire::object_answer::Kind::SessionOpened(opened)) => opened.session,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn keep_alive_is_refused_after_permission_is_revoked() {
    use wire::GroupQuestion as Question;
    let fixture = Fixture::new(&["use elections"]).await;
    fixture.victim.log("orders").unwrap().append("first").await.unwrap();
    let session = open_session(&fixture.friend).await;
    let election = "boss".into();
    let value = Bytes::new();
    let stand = wire::ElectionCampaign { session, election, request: 1, value };
    let stand = request(wire::object_request::Kind::ElectionCampaign(stand));
    assert_eq!(ask_group(&fixture.friend, Question::Request, stand).await.0.outcome(), Outcome::Done);
    let keep_alive = |number| wire::SessionKeepAlive { session, number }.encode_to_vec();
    assert_eq!(
        ask_group(&fixture.friend, Question::KeepAlive, keep_alive(1)).await.0.outcome(),
        Outcome::Done
    );
    *fixture.gate.also_barred.lock() = Some(fixture.friend.id());
    fixture.gate.generation.fetch_add(1, SeqCst);
    let (refused, _) = ask_group(&fixture.friend, Question::KeepAlive, keep_alive(2)).await;
    assert_eq!(refused.outcome(), Outcome::Forbidden);
    assert!(refused.text.contains("stand in election `boss`"), "{}", refused.text);
}

#[tokio::test]
async fn permissions_apply_per_object_name() {
    use wire::GroupQuestion as Question;
    use wire::object_request::Kind;
    let fixture = Fixture::new(&["use elections", "use log `open`", "take part"]).await;
    for log in ["orders", "open"] {
        fixture.victim.log(log).unwrap().append("first").await.unwrap();
    }
    let session = open_session(&fixture.hostile).await;
    let lock = wire::LockAcquire { session, lock: "till".into(), request: 1, shared: false, wait: false };
    let election =
        wire::ElectionCampaign { session, election: "boss".into(), request: 2, value: Bytes::new() };
    for kind in [Kind::LockAcquire(lock), Kind::ElectionCampaign(election)] {
        let (response, _) = ask_group(&fixture.hostile, Question::Request, request(kind)).await;
        assert_eq!(response.outcome(), Outcome::Forbidden, "{}", response.text);
    }
    fixture.assert_refused("take lock `till`");
    fixture.assert_refused("stand in election `boss`");

    let logs = wire::GroupLook { objects: wire::GroupObjects::Logs.into(), list: true, ..Default::default() };
    let (_, seen) = ask_group(&fixture.hostile, Question::Look, logs.encode_to_vec()).await;
    let seen = wire::GroupSeen::decode(seen).unwrap().logs;
    assert_eq!(seen.iter().map(|log| log.log.as_str()).collect::<Vec<_>>(), ["open"]);

    let group = fixture.victim.operator().groups()[0].group.unwrap().0;
    let group_high = (group >> 64) as u64;
    let group_low = group as u64;
    let logs = vec!["open".into(), "orders".into()];
    let watch = wire::GroupWatch { group_high, group_low, logs, ..wire::GroupWatch::default() };
    let watch = frame(FrameKind::GROUP_WATCH, &watch, "");
    let (_watching, mut changes) =
        fixture.hostile.transport.stream(fixture.hostile.victim, watch).await.unwrap();
    let watched: wire::GroupChange = changes.recv().await.unwrap().unwrap().header().unwrap();
    assert!(matches!(
        watched.change,
        Some(wire::group_change::Change::Log(wire::ChangedLog { log, .. })) if log == "open"
    ));
    fixture.assert_refused("use log `orders`");
}

/// Requests a vote and, unless `trial` is set, also sends an append as if `peer` were the leader.
async fn campaign(peer: &Peer, member: &GroupStatus, trial: bool) -> [Option<Frame>; 2] {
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
async fn raft_votes_and_appends_are_refused() {
    let fixture = Fixture::new(&[]).await;
    fixture.victim.log("orders").unwrap().append("first").await.unwrap();
    let member = fixture.victim.operator().groups()[0].member.clone().unwrap();
    assert_eq!(campaign(&fixture.hostile, &member, false).await, [None, None]);
    fixture.assert_refused("be a member of the group");
    fixture.victim.log("orders").unwrap().append("second").await.unwrap();
    let now = fixture.victim.operator().groups()[0].member.clone().unwrap();
    assert_eq!(
        (now.term, now.leader),
        (member.term, Some(member.me)),
        "the term and leader should be unchanged"
    );
    assert!(
        campaign(&fixture.friend, &member, true).await[0].is_some(),
        "an authorized peer should get a response"
    );
}

/// Builds a frame that subscribes the sender to a shared object.
fn follow(kind: u8, name: &str) -> Frame {
    let mut payload = vec![0, 4, 1, kind, name.len() as u8];
    payload.extend(name.as_bytes());
    // The sender has no state for this object yet.
    payload.push(0);
    Frame::new(FrameKind::STATE, &(), payload.into()).unwrap()
}

#[tokio::test]
async fn retained_values_and_shared_state_are_not_disclosed() {
    let mut fixture = Fixture::new(&[]).await;
    let retained = Publish::new("door.code", "retained secret").unwrap();
    fixture.victim.publish_retained(retained).await.unwrap();
    let shared = fixture.victim.state().lww("pin").await.unwrap();
    shared.set("shared secret").await.unwrap();
    for (kind, name, secret) in [(6, "door.code", "retained secret"), (1, "pin", "shared secret")] {
        fixture.hostile.send(LaneId::STATE, follow(kind, name)).await;
        fixture.friend.send(LaneId::STATE, follow(kind, name)).await;
        fixture.friend.recv_containing(secret).await;
        let answer = fixture.hostile.recv_kind(FrameKind::STATE).await;
        assert!(!contains_text(&answer, secret) && !fixture.hostile.has_received(secret));
    }
    fixture.assert_refused("subscribe to `door.code`");
    fixture.assert_refused("use shared state `pin`");
}

/// The barred node is a regular node here, and advertises itself as a replica for retained values.
#[tokio::test]
async fn replica_without_read_permission_gets_no_retained_value() {
    let barred = loopback().name("nosy").start().await.unwrap();
    let gate = DenyGate::new(barred.node_id(), &["announce", "keep"]);
    let start = |name: &str| {
        let builder = loopback().name(name).gate(gate.clone());
        builder.seed(&addr_of(&barred)).start()
    };
    let publisher = start("publisher").await.unwrap();
    let subscriber = start("subscriber").await.unwrap();
    let retain = || publisher.publish_retained(Publish::new("door.code", "1234").unwrap());
    wait_for("the value has two replicas", async || {
        let holders = retain().await.unwrap().holders;
        if holders >= 2 { Ok(()) } else { Err(holders) }
    })
    .await;
    let found = async |node: &Node| node.retained(node.realm(), "door.*").await.unwrap().values.len();
    assert_eq!((found(&subscriber).await, found(&barred).await), (1, 0));
    assert_eq!(retain().await.unwrap().holders, 2);
}
