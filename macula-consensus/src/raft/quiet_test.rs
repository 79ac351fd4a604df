use macula_proto::NodeId;

use super::*;

#[tokio::test(start_paused = true)]
async fn one_member_without_support_keeps_the_group_awake() {
    let [new, old] = [1, 2].map(|number| VoterId { node: NodeId::from_bytes([number; 32]), storage: 1 });
    let supports = wire::RaftAppended { supports_quiet: true, ..Default::default() };
    let confirms = wire::RaftAppended { quiet: true, ..supports.clone() };
    let mut quiet = Quiet::default();
    quiet.on_answer(new, &supports);
    quiet.on_answer(old, &wire::RaftAppended::default());
    quiet.announce(&[new, old].into());
    assert!(!quiet.is_quiet());

    quiet.on_answer(old, &supports);
    quiet.announce(&[new, old].into());
    quiet.on_answer(new, &confirms);
    assert!(quiet.needs_heartbeat(), "one confirmation is missing");
    quiet.on_answer(old, &confirms);
    assert!(!quiet.needs_heartbeat());

    quiet.wake();
    quiet.on_answer(new, &confirms);
    tokio::time::advance(Duration::from_secs(2)).await;
    let age = quiet.member_age(&new, Duration::MAX);
    assert_eq!(age, Duration::from_secs(2), "a late confirmation does not extend the contact");
}
