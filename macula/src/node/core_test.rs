//! Tests of all layers together, on the in-memory network under paused time.

use std::collections::BTreeSet;

use macula_dht::KademliaConfig;
use macula_membership::Member;
use macula_proto::{AllowAll, Capabilities, Name, NodeId, Realm, SecretKey, UnixMillis};
use macula_pubsub::{Payload, PublishOptions, Published, SubscribeOptions, Subscription};
use macula_rpc::{
    Call, CallError, CallRequest, HandlerError, Procedures, RegisterOptions, Registration, Reply, Strategy,
};
use macula_testkit::{wait_for_within, wait_until_within};
use macula_transport::memory::{Faults, MemoryConfig, MemoryNetwork};
use macula_transport::{Authority, Claims, Target, TokioClock, Trust};
use macula_trust::gossip::{Notice, Statement, TrustAnchors};
use tokio::time::{Duration, Instant, timeout};

use super::*;
use crate::supervisor::{RestartPolicy, SupervisorMetrics};

/// Longer than any suspicion, backoff or repair takes.
const TIMEOUT: Duration = Duration::from_secs(180);

struct Mesh {
    network: MemoryNetwork,
    nodes: Vec<TestNode>,
}

/// A node's layers and the supervisor that runs them.
struct TestNode {
    core: Core,
    _supervisor: Supervisor,
}

impl Mesh {
    /// Starts `count` nodes, which join through the first.
    async fn of(count: u8, faults: Faults) -> Self {
        let mut mesh = Self { network: MemoryNetwork::new(u64::from(count)), nodes: Vec::new() };
        mesh.network.set_faults(faults);
        for n in 0..count {
            let node = mesh.start(n);
            mesh.nodes.push(node);
            if n > 0 {
                mesh.join(usize::from(n), 0).await;
            }
        }
        mesh.settled(&(0..usize::from(count)).collect::<Vec<_>>()).await;
        mesh
    }

    fn start(&self, n: u8) -> TestNode {
        let config = MemoryConfig { capabilities: Capabilities::CURRENT, ..MemoryConfig::from(n + 1) };
        let transport = self.network.node(config);
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let env = Environment {
            signer: Arc::new(SecretKey::from_seed([n + 1; 32])),
            clock: clock.clone(),
            gate: Arc::new(AllowAll),
            scope: None,
            trust_store: TrustStore::new(TrustAnchors::default(), clock.clone(), None).unwrap(),
            deployed_policy: Weak::new(),
            feed: EventLog::default(),
            seed: n.into(),
            epoch: rand::random(),
            custom_layer: None,
        };
        let config = CoreConfig {
            swim: SwimConfig::default(),
            directory: KademliaConfig { k: 3, ..KademliaConfig::default() },
            pubsub: PubSubConfig::default(),
            rpc: RpcConfig::default(),
            durable: DurableConfig::default(),
        };
        let book = transport.book().clone();
        let core =
            Core::new(AnyTransport::custom(transport), book, config, env, CustomLayers::default()).unwrap();
        let supervisor =
            Supervisor::new(RestartPolicy::default(), clock, n.into(), SupervisorMetrics::default());
        core.spawn(&supervisor, None).unwrap();
        TestNode { core, _supervisor: supervisor }
    }

    async fn join(&self, at: usize, through: usize) {
        let seed = Target::Contact(self.core(through).transport.local());
        self.core(at).membership.join(vec![seed]).await.unwrap();
        self.core(at).directory.bootstrap(self.id(through)).await.unwrap();
    }

    fn core(&self, at: usize) -> &Core {
        &self.nodes[at].core
    }

    fn id(&self, at: usize) -> NodeId {
        self.core(at).transport.local().id
    }

    fn ids(&self, of: &[usize]) -> Vec<NodeId> {
        of.iter().map(|at| self.id(*at)).collect()
    }

    /// Waits until the given nodes see exactly each other as members.
    async fn settled(&self, among: &[usize]) {
        let expected: BTreeSet<NodeId> = self.ids(among).into_iter().collect();
        wait_for_within(TIMEOUT, "the member lists converge", async || {
            among.iter().try_for_each(|at| {
                let seen: BTreeSet<_> = self.core(*at).membership.members().iter().map(Member::id).collect();
                if seen == expected { Ok(()) } else { Err(format!("node {at} sees {seen:?}")) }
            })
        })
        .await;
    }

    async fn subscribe(&self, at: usize, pattern: &str) -> Subscription {
        let pattern = pattern.parse().unwrap();
        let pubsub = &self.core(at).pubsub;
        pubsub.subscribe(&Realm::default(), pattern, SubscribeOptions::default()).await.unwrap()
    }

    async fn publish(&self, at: usize, topic: &str, text: &str) -> Published {
        let topic: Name = topic.parse().unwrap();
        self.core(at).pubsub.publish(&Realm::default(), &topic, Payload::new(text.to_owned())).await.unwrap()
    }

    /// Publishes repeatedly until the subscription receives the message.
    async fn reaches(&self, from: usize, topic: &str, subscription: &mut Subscription, text: &str) {
        wait_for_within(TIMEOUT, &format!("{text} arrives"), async || {
            self.publish(from, topic, text).await;
            match timeout(Duration::from_millis(500), subscription.recv()).await {
                Ok(Some(message)) if message.payload == text => Ok(()),
                other => Err(other),
            }
        })
        .await;
    }

    async fn offer(&self, at: usize, procedure: &str) -> Registration {
        let answer = move |_: Call| async move { Ok::<Reply, HandlerError>(format!("{at}").into()) };
        let rpc = &self.core(at).rpc;
        rpc.register(Realm::default(), procedure.parse().unwrap(), RegisterOptions::default(), answer)
            .await
            .unwrap()
    }

    /// Calls a procedure and returns the index of the provider that replied.
    async fn call(&self, from: usize, procedure: &str) -> Result<String, CallError> {
        let request = CallRequest::new(procedure.parse().unwrap()).strategy(Strategy::RoundRobin);
        let reply = self.core(from).rpc.call(request).await?;
        Ok(String::from_utf8_lossy(&reply.payload).into_owned())
    }
}

async fn texts(subscription: &mut Subscription, count: usize) -> Vec<String> {
    let mut texts = Vec::new();
    while texts.len() < count {
        let message = timeout(TIMEOUT, subscription.recv()).await.unwrap().unwrap();
        texts.push(String::from_utf8_lossy(&message.payload).into_owned());
    }
    texts
}

#[tokio::test(start_paused = true)]
async fn message_reaches_only_subscribers() {
    let mesh = Mesh::of(8, Faults::lan()).await;
    let mut at_seven = mesh.subscribe(7, "home.*").await;
    assert_eq!(mesh.publish(2, "home.kitchen", "21").await.peers, 1);
    assert_eq!(texts(&mut at_seven, 1).await, ["21"]);
    let received = |at: usize| mesh.core(at).pubsub.metrics().received.get();
    assert_eq!((0..8).map(received).collect::<Vec<_>>(), [0, 0, 0, 0, 0, 0, 0, 1]);
}

#[tokio::test(start_paused = true)]
async fn lossy_network_preserves_delivery_and_order() {
    let mesh = Mesh::of(5, Faults { loss: 0.05, ..Faults::wan() }).await;
    let mut at_four = mesh.subscribe(4, "t").await;
    let sent: Vec<String> = (0..500).map(|n| n.to_string()).collect();
    for text in &sent {
        assert_eq!(mesh.publish(1, "t", text).await.peers, 1, "{text}");
    }
    assert_eq!(texts(&mut at_four, sent.len()).await, sent);
}

#[tokio::test(start_paused = true)]
async fn partitions_work_separately_and_merge() {
    let mesh = Mesh::of(6, Faults::lan()).await;
    let left = [0, 1, 2];
    let right = [3, 4, 5];
    let mut before = mesh.subscribe(4, "before").await;
    mesh.reaches(1, "before", &mut before, "whole").await;
    mesh.network.partition_sides(&mesh.ids(&left), &mesh.ids(&right));
    mesh.settled(&left).await;
    mesh.settled(&right).await;
    // Each side keeps working.
    mesh.reaches(5, "before", &mut before, "half").await;
    let mut during = mesh.subscribe(2, "during").await;
    mesh.reaches(0, "during", &mut during, "half").await;
    assert_eq!(mesh.publish(1, "before", "nobody").await.peers, 0, "the other side should count as dead");

    mesh.network.heal_all();
    mesh.settled(&[0, 1, 2, 3, 4, 5]).await;
    mesh.reaches(1, "before", &mut before, "whole again").await;
    mesh.reaches(4, "during", &mut during, "whole again").await;
}

#[tokio::test(start_paused = true)]
async fn crashed_provider_is_avoided_until_it_restarts() {
    let mut mesh = Mesh::of(5, Faults::lan()).await;
    let _offers = [mesh.offer(1, "who").await, mesh.offer(2, "who").await];
    let answers: BTreeSet<String> =
        [mesh.call(4, "who").await.unwrap(), mesh.call(4, "who").await.unwrap()].into();
    assert_eq!(answers, BTreeSet::from(["1".to_owned(), "2".to_owned()]), "calls should alternate");
    mesh.network.crash(mesh.id(1));
    mesh.settled(&[0, 2, 3, 4]).await;
    for from in [0, 3, 4] {
        let begun = Instant::now();
        assert_eq!(mesh.call(from, "who").await.unwrap(), "2");
        assert!(begun.elapsed() < Duration::from_secs(1), "the call should not wait for the dead node");
    }
    // After a restart, the node rejoins and its new procedure is found.
    mesh.nodes[1] = mesh.start(1);
    mesh.join(1, 3).await;
    mesh.settled(&[0, 1, 2, 3, 4]).await;
    let _again = mesh.offer(1, "new").await;
    assert_eq!(mesh.call(0, "new").await.unwrap(), "1");
}

#[tokio::test(start_paused = true)]
async fn unresponsive_provider_delays_at_most_one_call() {
    let mesh = Mesh::of(3, Faults::lan()).await;
    let _offers = [mesh.offer(1, "who").await, mesh.offer(2, "who").await];
    for _ in 0..2 {
        mesh.call(0, "who").await.unwrap();
    }
    // The paused node is still connected and not yet suspected.
    mesh.network.pause(mesh.id(1));
    let begun = Instant::now();
    let _offer = mesh.offer(0, "new").await;
    for _ in 0..4 {
        assert_eq!(mesh.call(0, "who").await.unwrap(), "2");
    }
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn paused_node_rejoins() {
    let mesh = Mesh::of(5, Faults::lan()).await;
    let mut at_two = mesh.subscribe(2, "t").await;
    mesh.reaches(0, "t", &mut at_two, "before").await;
    for pause in [Duration::from_secs(3), Duration::from_secs(90)] {
        mesh.network.pause(mesh.id(2));
        tokio::time::sleep(pause).await;
        mesh.network.resume(mesh.id(2));
        mesh.settled(&[0, 1, 2, 3, 4]).await;
        mesh.reaches(3, "t", &mut at_two, &format!("after {pause:?}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn departed_node_gets_no_traffic_until_it_rejoins() {
    let mesh = Mesh::of(3, Faults::lan()).await;
    let mut at_two = mesh.subscribe(2, "t").await;
    let _offer = mesh.offer(2, "who").await;
    assert_eq!(mesh.call(0, "who").await.unwrap(), "2");
    mesh.core(2).membership.leave(TIMEOUT).await.unwrap();
    let members = mesh.core(2).membership.members();
    assert_eq!(
        members.iter().map(|m| (m.id(), m.state)).collect::<Vec<_>>(),
        [(mesh.id(2), MemberState::Left)]
    );
    mesh.settled(&[0, 1]).await;
    assert_eq!(mesh.publish(0, "t", "nobody").await, Published::default());
    let refused = mesh.call(0, "who").await.unwrap_err();
    assert!(!refused.may_have_run(), "{refused}");
    mesh.join(2, 1).await;
    mesh.settled(&[0, 1, 2]).await;
    mesh.reaches(0, "t", &mut at_two, "back").await;
    assert_eq!(mesh.call(0, "who").await.unwrap(), "2");
}

#[tokio::test(start_paused = true)]
async fn subscribers_are_looked_up_again_after_joining() {
    let mut mesh = Mesh::of(2, Faults::lan()).await;
    let mut at_one = mesh.subscribe(1, "t.*").await;
    mesh.nodes.push(mesh.start(2));
    assert_eq!(mesh.publish(2, "t.a", "to nobody").await, Published::default());
    let publisher = mesh.core(2).pubsub.publisher(&Realm::default(), &"t.a".parse().unwrap());
    mesh.join(2, 0).await;
    mesh.core(2).pubsub.mesh_joined();
    assert_eq!(mesh.publish(2, "t.a", "to one").await.peers, 1);
    let by_publisher = publisher.publish(Payload::new("again"), PublishOptions::default()).await.unwrap();
    assert_eq!(by_publisher.peers, 1);
    assert_eq!(texts(&mut at_one, 2).await, ["to one", "again"]);
}

#[tokio::test(start_paused = true)]
async fn revocation_reaches_partitioned_node() {
    let mesh = Mesh::of(5, Faults::lan()).await;
    let authority = Authority::generate("home");
    let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
    for node in &mesh.nodes {
        node.core
            .gossip
            .store()
            .set_anchors(TrustAnchors { trust: trust.clone(), is_closed: false })
            .unwrap();
    }
    mesh.network.partition_sides(&mesh.ids(&[4]), &mesh.ids(&[0, 1, 2, 3]));
    let statement = Statement::Revoked { node: mesh.id(1), is_lifted: false };
    let notice = Notice::statement(authority.secret(), TokioClock::default().unix(), &statement).unwrap();
    mesh.core(0).gossip.store().announce(&notice).unwrap();
    let is_removed = || [0, 2, 3].iter().all(|at| !mesh.core(*at).membership.is_member(&mesh.id(1)));
    wait_until_within(Duration::from_secs(1), "the revocation spreads", is_removed).await;
    mesh.network.heal_all();
    mesh.settled(&[0, 2, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn new_node_gets_all_certificates_before_closure() {
    // Enough certificates to need several round trips.
    const MEMBERS: u32 = 1_500;
    let mesh = Mesh::of(2, Faults::lan()).await;
    let authority = Authority::generate("home");
    let trust = Trust::Authority { roots: vec![authority.certificate().clone()], crls: Vec::new() };
    let [old, new] = [0, 1].map(|at| mesh.core(at).gossip.store());
    old.set_anchors(TrustAnchors { trust: trust.clone(), is_closed: false }).unwrap();
    let now = TokioClock::default().unix();
    let until = UnixMillis(now.0 + 3_600_000);
    for n in 0..MEMBERS {
        let seed = std::array::from_fn(|at| n.to_le_bytes()[at % 4]);
        let key = SecretKey::from_seed(seed).public_key();
        let certificate = authority.certify(&key, &Claims::default(), now, until).unwrap();
        old.announce(&Notice::certificate(&[certificate]).unwrap()).unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut changes = new.subscribe();
    new.set_anchors(TrustAnchors { trust, is_closed: false }).unwrap();
    while new.members().is_empty() {
        changes.changed().await.unwrap();
    }
    let closed = Notice::statement(authority.secret(), now, &Statement::Closed { is_lifted: false });
    old.announce(&closed.unwrap()).unwrap();
    while !new.is_closed_by_authority() {
        timeout(TIMEOUT, changes.changed()).await.unwrap().unwrap();
    }
    assert_eq!(new.members().len(), MEMBERS as usize);
}
