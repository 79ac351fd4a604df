//! Tests of the rules by which a node accepts a deployed policy.

use std::collections::BTreeMap;

use macula_proto::{AllowAll, SecretKey};
use macula_transport::{Claims, TokioClock};

use super::*;
use crate::authority::AUTHORITY_ROLE;
use crate::gossip::Fingerprint;
use crate::policy::NodeGate;

const FIRST: &str = "[role.operator]\nadmin = \"operator\"\npublish = [\"a\"]\n";
const SECOND: &str = "[role.operator]\nadmin = \"operator\"\npublish = [\"b\"]\n";
const WITHOUT_OPERATORS: &str = "[everybody]\npublish = [\"c\"]\n";

#[derive(Default)]
struct Statuses(Mutex<BTreeMap<NodeId, NodeStatus>>, Mutex<Fingerprint>);

impl StatusSource for Statuses {
    fn status(&self, id: &NodeId) -> NodeStatus {
        self.0.lock().get(id).cloned().unwrap_or(NodeStatus::Unknown)
    }

    fn generation(&self) -> u64 {
        1
    }

    fn authority(&self) -> Option<Fingerprint> {
        Some(*self.1.lock())
    }

    fn has_had(&self, authority: &Fingerprint) -> bool {
        *self.1.lock() == *authority
    }
}

struct Site {
    statuses: Arc<Statuses>,
    dir: tempfile::TempDir,
    deployed: DeployedPolicy,
}

fn open(statuses: &Arc<Statuses>, dir: &tempfile::TempDir, is_applied: bool) -> io::Result<DeployedPolicy> {
    let gate = Arc::new(NodeGate::new(statuses.clone(), Arc::new(AllowAll), Events::default()));
    let source =
        PolicySource::new(gate, PolicyLoader::default(), Arc::new(TokioClock::default()), Events::default());
    DeployedPolicy::open(Arc::new(source), statuses.clone(), Some(dir.path().join("policy")), is_applied)
}

impl Site {
    fn new() -> Self {
        let statuses = Arc::default();
        let dir = tempfile::tempdir().unwrap();
        Self { deployed: open(&statuses, &dir, true).unwrap(), statuses, dir }
    }

    fn certify(&self, seed: u8, role: &str) -> SecretKey {
        let key = SecretKey::from_seed([seed; 32]);
        let mut claims = Claims::default();
        claims.roles.push(role.into());
        self.statuses.0.lock().insert(key.public_key().node_id(), NodeStatus::Member(Arc::new(claims)));
        key
    }

    async fn receive(&self, signer: &SecretKey, version: u64, text: &str) -> Verdict {
        self.deployed.receive(Deployment::sign(signer, version, text.into()).signed, &unprepared).await
    }

    fn revoke(&self, key: &SecretKey) {
        self.statuses.0.lock().insert(key.public_key().node_id(), NodeStatus::Revoked);
    }

    #[track_caller]
    fn assert_in_force(&self, text: Option<&str>) {
        let expected = text.map(|text| Policy::parse("", text).unwrap().digest());
        assert_eq!(self.deployed.source.status().policy.map(|policy| policy.digest()), expected);
    }
}

#[tokio::test]
async fn newest_deployment_wins_in_any_order_and_survives_a_restart() {
    let mut site = Site::new();
    let operator = site.certify(1, "operator");
    site.receive(&operator, 2, SECOND).await;
    site.receive(&operator, 1, FIRST).await;
    site.assert_in_force(Some(SECOND));
    site.deployed = open(&site.statuses, &site.dir, true).unwrap();
    site.assert_in_force(Some(SECOND));

    site.deployed.deploy(&operator, UnixMillis(0), Some(FIRST.into()), false).await.unwrap();
    assert_eq!(site.deployed.status().unwrap().id.version, 3, "a clock that is behind does not matter");
}

#[tokio::test]
async fn own_policy_returns_after_a_withdrawal_or_an_opt_out() {
    let site = Site::new();
    let operator = site.certify(1, "operator");
    site.receive(&operator, 1, FIRST).await;
    site.deployed.source.set(Some(Arc::new(Policy::parse("own", SECOND).unwrap())));
    site.assert_in_force(Some(FIRST));
    site.deployed.set_applied(false);
    site.assert_in_force(Some(SECOND));
    assert!(site.deployed.to_offer().is_some(), "it is still passed on");
    site.deployed.set_applied(true);
    site.assert_in_force(Some(FIRST));
    site.receive(&operator, 2, "").await;
    site.assert_in_force(Some(SECOND));
}

#[tokio::test]
async fn only_certified_operators_deploy() {
    let site = Site::new();
    let member = site.certify(1, "sensor");
    site.receive(&member, 1, FIRST).await;
    let refused = site.deployed.deploy(&member, UnixMillis(1), Some(FIRST.into()), true).await;
    assert!(matches!(refused, Err(DeployError::Forbidden(_))));
    assert_eq!(site.receive(&SecretKey::from_seed([2; 32]), 1, FIRST).await, Verdict::Later);

    let operator = site.certify(2, "operator");
    let mut altered = Deployment::sign(&operator, 1, FIRST.into()).signed.to_vec();
    let topic = altered.windows(3).position(|bytes| bytes == b"\"a\"").unwrap();
    altered[topic + 1] = b'#';
    site.deployed.receive(altered.into(), &unprepared).await;
    site.assert_in_force(None);
    assert_eq!(site.deployed.rejection(), None, "other members cannot cause a warning");
}

#[tokio::test]
async fn demoted_operator_cannot_deploy_but_a_key_holder_can() {
    let site = Site::new();
    let operator = site.certify(1, "operator");
    let deploy =
        |is_forced| site.deployed.deploy(&operator, UnixMillis(1), Some(WITHOUT_OPERATORS.into()), is_forced);
    assert!(matches!(deploy(false).await, Err(DeployError::LocksOut)));
    deploy(true).await.unwrap();
    site.receive(&operator, 2, FIRST).await;
    site.assert_in_force(Some(WITHOUT_OPERATORS));
    assert!(site.deployed.rejection().unwrap().contains("admin"));
    site.receive(&site.certify(2, AUTHORITY_ROLE), 3, SECOND).await;
    site.assert_in_force(Some(SECOND));
    assert_eq!(site.deployed.rejection(), None);
}

#[tokio::test]
async fn revoked_operator_cannot_block_later_deployments() {
    let site = Site::new();
    let thief = site.certify(1, "operator");
    site.receive(&thief, u64::MAX, FIRST).await;
    site.revoke(&thief);
    site.assert_in_force(Some(FIRST));
    site.receive(&site.certify(2, AUTHORITY_ROLE), 5, SECOND).await;
    site.receive(&thief, u64::MAX, FIRST).await;
    site.assert_in_force(Some(SECOND));
}

#[tokio::test]
async fn unusable_deployment_never_opens_the_node() {
    let mut site = Site::new();
    let operator = site.certify(1, "operator");
    site.receive(&operator, 1, FIRST).await;
    site.receive(&operator, 2, "[everybody]\nright_of_a_later_release = []\n").await;
    assert!(site.deployed.rejection().unwrap().contains("right_of_a_later_release"));
    site.deployed = open(&site.statuses, &site.dir, true).unwrap();
    site.assert_in_force(Some(FIRST));

    std::fs::write(site.dir.path().join("policy"), "damaged").unwrap();
    site.deployed = open(&site.statuses, &site.dir, true).unwrap();
    site.assert_in_force(Some(FIRST));
    for name in ["policy", "policy.copy"] {
        std::fs::write(site.dir.path().join(name), "damaged").unwrap();
    }
    assert!(open(&site.statuses, &site.dir, true).is_err());
    assert!(open(&site.statuses, &site.dir, false).is_ok());
}

#[tokio::test]
async fn deployment_of_a_revoked_signer_reaches_new_nodes_without_overruling_a_later_one() {
    let [server, new] = [Site::new(), Site::new()];
    let [laptop, holder, member] =
        [(1, "operator"), (2, AUTHORITY_ROLE), (3, "sensor")].map(|(seed, role)| {
            new.certify(seed, role);
            server.certify(seed, role)
        });
    server.receive(&laptop, 10, FIRST).await;
    server.deployed.review(&holder).await;
    assert_eq!(server.deployed.status().unwrap().id.version, 10, "its signer is still an operator");

    server.revoke(&laptop);
    new.revoke(&laptop);
    server.deployed.review(&member).await;
    new.deployed.receive(server.deployed.to_offer().unwrap().1, &unprepared).await;
    new.assert_in_force(None);
    assert_eq!(new.deployed.problem(), Some(DeploymentProblem::RevokedSigner(laptop.public_key().node_id())));

    server.deployed.review(&holder).await;
    let (_, signed) = server.deployed.to_offer().unwrap();
    new.deployed.receive(signed.clone(), &unprepared).await;
    new.assert_in_force(Some(FIRST));
    assert_eq!(new.deployed.problem(), None);

    new.receive(&holder, 12, SECOND).await;
    new.deployed.receive(signed, &unprepared).await;
    new.assert_in_force(Some(SECOND));
}

#[tokio::test]
async fn deployment_of_another_mesh_stays_in_force_but_neither_spreads_nor_blocks() {
    let mut site = Site::new();
    let operator = site.certify(1, "operator");
    site.receive(&operator, 100, WITHOUT_OPERATORS).await;
    *site.statuses.1.lock() = [1; 32];
    site.deployed = open(&site.statuses, &site.dir, true).unwrap();
    site.revoke(&operator);
    site.deployed.review(&site.certify(2, AUTHORITY_ROLE)).await;
    site.assert_in_force(Some(WITHOUT_OPERATORS));
    assert_eq!(
        (site.deployed.to_offer(), site.deployed.problem()),
        (None, Some(DeploymentProblem::OtherMesh))
    );

    site.receive(&site.certify(3, "operator"), 1, SECOND).await;
    site.assert_in_force(Some(SECOND));
    assert_eq!(site.deployed.problem(), None);
}

#[tokio::test]
async fn file_of_a_release_that_records_no_mesh_is_bound_to_the_mesh_of_its_signer() {
    let mut site = Site::new();
    let operator = site.certify(1, "operator");
    let released = Deployment::sign(&operator, 1, FIRST.into()).signed;
    std::fs::write(site.dir.path().join("policy"), &released).unwrap();
    site.deployed = open(&site.statuses, &site.dir, true).unwrap();
    site.deployed.review(&operator).await;

    // A new authority drops the certificates of the old one.
    site.statuses.0.lock().clear();
    site.deployed = open(&site.statuses, &site.dir, true).unwrap();
    assert_eq!(site.deployed.to_offer().unwrap().1, released);
}

#[tokio::test(start_paused = true)]
async fn deployment_that_cannot_be_stored_is_in_force_and_stored_later() {
    let mut site = Site::new();
    let operator = site.certify(1, "operator");
    std::fs::remove_dir(site.dir.path()).unwrap();
    site.receive(&operator, 1, FIRST).await;
    let refused = site.deployed.deploy(&operator, UnixMillis(2), Some(SECOND.into()), false).await;
    assert!(matches!(refused, Err(DeployError::Storage(_))));
    let retry = || timeout(3 * SAVE_RETRY_INTERVAL, site.deployed.keep_saved());
    retry().await.unwrap_err();
    site.assert_in_force(Some(FIRST));
    assert!(site.deployed.save_failure().unwrap().contains("the deployed policy"));

    std::fs::create_dir(site.dir.path()).unwrap();
    retry().await.unwrap_err();
    assert_eq!(site.deployed.save_failure(), None);
    site.deployed = open(&site.statuses, &site.dir, true).unwrap();
    site.assert_in_force(Some(FIRST));
}

#[tokio::test(start_paused = true)]
async fn new_node_awaits_the_policy_across_a_restart() {
    let mut site = Site::new();
    let operator = site.certify(1, "operator");
    let inquiry = DeploymentId { version: 0, signer: site.certify(2, "site").node_id() };
    assert_eq!(site.deployed.check_offer(inquiry), Err(Verdict::Later), "nothing is deployed");
    site.deployed.await_first();
    site.deployed = open(&site.statuses, &site.dir, true).unwrap();
    assert!(!site.deployed.known_within(Duration::from_secs(60)).await);
    assert_eq!(site.deployed.check_offer(inquiry), Err(Verdict::Settled));

    site.receive(&operator, 1, FIRST).await;
    assert!(!site.deployed.is_awaited());
    assert_eq!(site.deployed.check_offer(inquiry), Err(Verdict::Settled));
    assert!(!open(&site.statuses, &site.dir, true).unwrap().is_awaited());
}
