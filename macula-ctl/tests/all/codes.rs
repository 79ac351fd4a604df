//! Error codes and hints of the admin API for each library error, including those that are hard to trigger.

use std::sync::Arc;
use std::time::Duration;

use macula::authorization::Forbidden;
use macula::coordination::{CoordinationError, Refusal};
use macula::directory::DirectoryError;
use macula::error::JoinError;
use macula::mesh::MeshError;
use macula::pubsub::{PublishError, RetainError, SubscribeError};
use macula::rpc::{CallError, RegisterError};
use macula::state::{EditError, StateError};
use macula::{Error, NodeId, Realm};
use macula_console::api::ErrorCode::{
    Closed, Conflict, Handler, Internal, Invalid, NotFound, Overloaded, Timeout, Unreachable,
};
use macula_console::api::{ErrorCode, ErrorInfo};

const WAITED: Duration = Duration::from_secs(3);

fn node() -> NodeId {
    "a".repeat(52).parse().unwrap()
}

fn forbidden() -> Forbidden {
    Forbidden { peer: node(), realm: Realm::default(), action: "do that".into() }
}

/// Asserts that the error keeps its message and has the given code and hint. An empty hint means none.
#[track_caller]
fn is(error: impl Into<Error>, code: ErrorCode, hint: &str) -> ErrorInfo {
    let error = error.into();
    let words = error.to_string();
    let reported = ErrorInfo::from(error);
    assert!(reported.code == code && reported.message.starts_with(&words), "{reported:?}");
    let has_hint = reported
        .hint
        .as_ref()
        .map_or(hint.is_empty(), |reported| !hint.is_empty() && reported.contains(hint));
    assert!(has_hint, "{reported:?}");
    reported
}

#[test]
fn policy_denial_hints_at_authz_explain() {
    let refusals: [Error; 7] = [
        PublishError::from(forbidden()).into(),
        RetainError::Publish(forbidden().into()).into(),
        SubscribeError::from(forbidden()).into(),
        RegisterError::from(forbidden()).into(),
        StateError::from(forbidden()).into(),
        CoordinationError::Forbidden("no".into()).into(),
        CallError::Forbidden { provider: node(), text: "no".into() }.into(),
    ];
    for refusal in refusals {
        is(refusal, ErrorCode::Forbidden, "authz explain");
    }
}

#[test]
fn caller_errors_are_invalid() {
    let realm = Realm::default;
    is(Error::NotInRealm(realm()), Invalid, "lists the node's realms");
    is(CoordinationError::NotInRealm(realm()), Invalid, "lists the node's realms");
    is(StateError::NotInRealm(realm()), Invalid, "lists the node's realms");
    is("A B".parse::<Realm>().unwrap_err(), Invalid, "realms look like");
    is(PublishError::NotInRealm(realm()), Invalid, "");
    is(SubscribeError::RetainedInGroup, Invalid, "");
    is(RetainError::Lifetime, Invalid, "");
    is(RegisterError::DescriptionTooLong(9_999), Invalid, "");
    is(DirectoryError::ValueTooLarge { bytes: 2, bytes_max: 1 }, Invalid, "");
    is(CallError::PayloadTooLarge { bytes: 2, bytes_max: 1 }, Invalid, "");
    is(CoordinationError::Refused(Refusal::Empty), Invalid, "");
    is(StateError::Edit(EditError::TooDeep), Invalid, "");
}

#[test]
fn transient_errors_are_not_invalid() {
    is(Error::Closed, Closed, "");
    is(PublishError::Closed, Closed, "");
    is(SubscribeError::Closed, Closed, "");
    is(CoordinationError::Stopped("shutting down".into()), Closed, "");
    is(SubscribeError::Full(1), Overloaded, "");
    is(RetainError::Full, Overloaded, "");
    is(DirectoryError::Refused("store is full".into()), Overloaded, "");
    is(StateError::Edit(EditError::Full { bytes_max: 1 }), Overloaded, "");
    is(MeshError::Unsaid("queue is full".into()), Overloaded, "");
    is(MeshError::Full, Overloaded, "invite withdraw");
    is(CoordinationError::Refused(Refusal::DiskFull), Overloaded, "find the full disk");
    is(CoordinationError::Refused(Refusal::Recovering), Timeout, "raft status");
    is(CoordinationError::Timeout(WAITED), Timeout, "lock list");
    is(CoordinationError::Busy, Conflict, "");
    is(CoordinationError::SessionLost, Conflict, "");
}

#[test]
fn unreachable_nodes_differ_from_disk_failures() {
    let silent = || DirectoryError::Unreachable { asked: 3, waited: WAITED };
    is(Error::NotJoined { waited: WAITED, cause: None }, Unreachable, "seeds list");
    is(JoinError::Timeout { addr: "there:4000".into(), waited: WAITED }, Unreachable, "firewalls");
    is(DirectoryError::NoPeers, Unreachable, "join a mesh first");
    is(SubscribeError::Directory(silent()), Unreachable, "are not responding");
    is(RegisterError::Directory(silent()), Unreachable, "are not responding");
    is(RetainError::Earlier(silent()), Unreachable, "are not responding");
    is(CoordinationError::Unreachable("no answer".into()), Unreachable, "raft status");
    is(StateError::TooFewKeepers { possible: 0, wanted: 1 }, Unreachable, "members");
    is(StateError::Copies { copies: 0, wanted: 1, waited: WAITED }, Unreachable, "when they reconnect");
    is(MeshError::NoIssuer, Unreachable, "holds the authority's key");
    let issuer = node();
    let cause = Box::new(macula::error::TransportError::NoAddress(issuer));
    is(MeshError::Unreachable { issuer, cause }, Unreachable, "`tunnel.listen`");
    is(CoordinationError::NoLeader { election: "boss".parse().unwrap() }, NotFound, "election list");

    is(DirectoryError::Unsaved("no space".into()), Internal, "disk");
    is(StateError::Unsaved(Arc::from("no space")), Internal, "disk");
    is(MeshError::Content { path: "mesh".into(), cause: "it is empty".into() }, Internal, "disk");
    is(CoordinationError::Protocol("nonsense".into()), Internal, "");
}

#[test]
fn failed_call_reports_whether_the_handler_may_have_run() {
    let procedure = || "text.upper".parse().unwrap();
    let nonsense = |maybe_ran| CallError::Protocol { provider: node(), cause: "nonsense".into(), maybe_ran };
    let directory = CallError::Directory { procedure: procedure(), cause: DirectoryError::NoPeers };
    for (error, code, hint, may_have_run) in [
        (
            CallError::NoProviderReachable { procedure: procedure(), causes: Vec::new() },
            Unreachable,
            "",
            false,
        ),
        (directory, Unreachable, "join a mesh", false),
        (CallError::Cancelled { maybe_ran: true }, Unreachable, "was stopped", true),
        (CallError::HandlerPanic { text: "oh".into() }, Handler, "", true),
        (nonsense(true), Unreachable, "--idempotent", true),
    ] {
        assert_eq!(is(error, code, hint).may_have_run, Some(may_have_run), "{hint}");
    }
    assert!(is(nonsense(false), Unreachable, "--idempotent").message.ends_with("the handler did not run"));
}
