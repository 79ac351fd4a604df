//! Calls to the leader of an election, over real sockets.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use macula::coordination::CoordinationError;
use macula::rpc::CallError;
use macula::{Call, CallRequest, Decode, Election, Error, HandlerError, Node, Registration, Reply};
use macula_testkit::wait_until;

use crate::support::{addr_of, loopback};

const ELECTION: &str = "matchmaking";

/// A candidate node that counts its handler invocations.
struct Candidate {
    node: Node,
    runs: Arc<AtomicUsize>,
    _registrations: [Registration; 2],
}

impl Candidate {
    async fn start(name: &'static str, seed: &Node) -> Self {
        let node = loopback().name(name).start().await.unwrap();
        node.join(&addr_of(seed)).await.unwrap();
        let runs = Arc::new(AtomicUsize::new(0));
        let counted = runs.clone();
        let who = move |_: Call| {
            counted.fetch_add(1, Ordering::SeqCst);
            async move { Ok::<_, HandlerError>(Reply::new(name)) }
        };
        let counted = runs.clone();
        let hang = move |_: Call| {
            counted.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<Result<Reply, HandlerError>>()
        };
        let registrations =
            [node.register("who", who).await.unwrap(), node.register("hang", hang).await.unwrap()];
        node.election(ELECTION).unwrap().campaign(name).await.unwrap();
        Self { node, runs, _registrations: registrations }
    }

    fn runs(&self) -> usize {
        self.runs.load(Ordering::SeqCst)
    }
}

async fn who(election: &Election) -> Result<String, Error> {
    Ok(election.call("who", "").await?.text().unwrap().to_owned())
}

#[tokio::test]
async fn leader_call_fails_over_only_if_it_has_not_run() {
    let caller = loopback().name("caller").start().await.unwrap();
    let election = caller.election(ELECTION).unwrap();
    let error = who(&election).await.unwrap_err();
    assert!(matches!(&error, Error::Coordination(CoordinationError::NoLeader { .. })), "{error}");
    let first = Candidate::start("first", &caller).await;
    let second = Candidate::start("second", &caller).await;
    assert_eq!(who(&election).await.unwrap(), "first");
    assert_eq!(
        who(&first.node.election(ELECTION).unwrap()).await.unwrap(),
        "first",
        "the leader should be able to call itself"
    );

    // After the leader resigns, calls go to its successor.
    first.node.election(ELECTION).unwrap().resign().await.unwrap();
    let mut changes = election.changes();
    let follows =
        async { while changes.next().await.leader.is_none_or(|leader| leader.value != "second") {} };
    tokio::time::timeout(Duration::from_secs(10), follows).await.unwrap();
    assert_eq!(who(&election).await.unwrap(), "second");
    first.node.election(ELECTION).unwrap().campaign("first").await.unwrap();

    // The leader crashes during a call. The call may have run, so it is not retried.
    let ran_first = first.runs();
    let ran_second = second.runs();
    let calling = tokio::spawn({
        let election = election.clone();
        async move { election.call("hang", "").await }
    });
    wait_until("the handler starts", || second.runs() != ran_second).await;
    drop(second);
    let lost = calling.await.unwrap().unwrap_err();
    assert!(matches!(&lost, Error::Call(error) if error.may_have_run()), "{lost}");
    assert_eq!(first.runs(), ran_first, "the call should not be retried on the next leader");

    // The dead leader's session has not expired yet. A new call cannot have run there, so it waits for the
    // next leader.
    let request = CallRequest::new("who".parse().unwrap()).timeout(Duration::from_secs(20));
    let reply = election.call_with(request).await.unwrap();
    assert_eq!(reply.text().unwrap(), "first");
    let unknown = election.call("nothing.of.the.kind", "").await.unwrap_err();
    assert!(matches!(&unknown, Error::Call(CallError::UnknownProcedure { .. })), "{unknown}");
}
