use macula_transport::Refusal;

use super::*;

#[test]
fn join_error_does_not_repeat_the_address() {
    let cause = |at: &str| TransportError::Refused { addr: at.parse().unwrap(), refusal: Refusal::Realm };
    let shown = |addr: &str, at| JoinError::Connect { addr: addr.into(), cause: cause(at) }.to_string();
    assert_eq!(
        shown("127.0.0.1:47000", "127.0.0.1:47000"),
        "no connection to 127.0.0.1:47000: no realm in common"
    );
    let by_name = "no connection to seed.example:1: 192.0.2.1:1: no realm in common";
    assert_eq!(shown("seed.example:1", "192.0.2.1:1"), by_name);
}

#[test]
fn a_chain_of_sources_has_each_cause_once() {
    let error = Error::from(SubscribeError::from(DirectoryError::Closed));
    let chain = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    let report: String = chain.map(ToString::to_string).collect();
    assert_eq!(report.matches(&DirectoryError::Closed.to_string()).count(), 1, "{report}");
}

#[test]
fn unknown_authority_suggests_a_ticket() {
    let cause =
        TransportError::Refused { addr: "192.0.2.1:1".parse().unwrap(), refusal: Refusal::UnknownAuthority };
    let shown = JoinError::Connect { addr: "192.0.2.1:1".into(), cause }.to_string();
    assert!(shown.contains("join with a ticket"), "{shown}");
}
