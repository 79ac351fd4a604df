use std::collections::BTreeMap;

use macula_proto::{AllowAll, Key, UNCOUNTED};
use parking_lot::Mutex;

use super::*;
use crate::OpenMesh;

const SESSIONS_PROCEDURE: &str = "-_24gateway.sessions";

const SENSOR: NodeId = NodeId::from_bytes([1; 32]);
const OTHER: NodeId = NodeId::from_bytes([2; 32]);
const REVOKED: NodeId = NodeId::from_bytes([3; 32]);
const STRANGER: NodeId = NodeId::from_bytes([4; 32]);

struct Closed(BTreeMap<NodeId, NodeStatus>);

impl Closed {
    fn mesh() -> Arc<Self> {
        let member = |realms: Option<&str>, role: &str| {
            let realms = realms.map(|realm| vec![realm.parse().unwrap()]);
            NodeStatus::Member(Arc::new(Claims { realms, roles: vec![role.into()] }))
        };
        let known = [(SENSOR, member(Some("home"), "sensor")), (OTHER, member(None, "display"))];
        Arc::new(Self(known.into_iter().chain([(REVOKED, NodeStatus::Revoked)]).collect()))
    }
}

impl StatusSource for Closed {
    fn status(&self, id: &NodeId) -> NodeStatus {
        self.0.get(id).cloned().unwrap_or(NodeStatus::Unknown)
    }

    fn generation(&self) -> u64 {
        1
    }
}

/// Denies one topic and records every request.
#[derive(Default)]
struct Program(Mutex<Vec<String>>);

impl Gate for Program {
    fn check(&self, access: Access<'_>) -> Result<(), Forbidden> {
        self.0.lock().push(access.action.to_string());
        match access.action {
            Action::Publish(topic) if topic.as_str() == "home.secret" => Err(access.forbidden()),
            _ => Ok(()),
        }
    }
}

fn gate(statuses: Arc<dyn StatusSource>, application: Arc<dyn Gate>, policy: &str) -> NodeGate {
    let gate = NodeGate::new(statuses, application, Events::default()).exempt_procedure(SESSIONS_PROCEDURE);
    gate.enforce(Some(Arc::new(Policy::parse("p.toml", policy).unwrap())));
    gate
}

fn may(gate: &NodeGate, peer: NodeId, realm: &str, action: Action<'_>) -> bool {
    gate.check(Access { peer, realm: &realm.parse().unwrap(), action }).is_ok()
}

#[test]
fn certificate_is_checked_first_and_supplies_roles() {
    let gate = gate(
        Closed::mesh(),
        Arc::new(AllowAll),
        "[everybody]\npublish = [\"#\"]\n[role.sensor]\nlog = [\"a\"]\n",
    );
    let topic: Name = "x".parse().unwrap();
    for (peer, realm, is_allowed) in [
        (SENSOR, "home", true),
        (SENSOR, "work", false),
        (OTHER, "work", true),
        (REVOKED, "home", false),
        (STRANGER, "home", false),
    ] {
        let publish = Action::Publish(&topic);
        assert_eq!(may(&gate, peer, realm, publish), is_allowed, "{} in {realm}", peer.short());
    }
    assert!(may(&gate, SENSOR, "home", Action::Coordinate));
    assert!(!may(&gate, OTHER, "home", Action::Coordinate), "it has no right to any election, lock or log");
    let home = "home".parse().unwrap();
    assert!(gate.check_object(SENSOR, &home, Object::Log("a")).is_ok());
    assert!(gate.check_object(SENSOR, &home, Object::Lock("a")).is_err());
    // A directory key does not reveal its realm.
    let announce = Action::Announce(Key::from(SENSOR));
    assert!(may(&gate, SENSOR, "default", announce));
    assert!(!may(&gate, REVOKED, "default", announce));
}

#[test]
fn exempt_procedure_needs_no_rule() {
    let gate = gate(Closed::mesh(), Arc::new(AllowAll), "[everybody]\npublish = [\"a\"]\n");
    let sessions = SESSIONS_PROCEDURE.parse().unwrap();
    let other = "-_24gateway.other".parse().unwrap();
    for (peer, realm, name, is_allowed) in [
        (OTHER, "home", &sessions, true),
        (OTHER, "home", &other, false),
        (SENSOR, "work", &sessions, false),
        (REVOKED, "home", &sessions, false),
        (STRANGER, "home", &sessions, false),
    ] {
        for action in [Action::Call(name), Action::Register(name)] {
            assert_eq!(may(&gate, peer, realm, action), is_allowed, "{action} in {realm}, {}", peer.short());
        }
    }
}

#[test]
fn application_gate_is_checked_last() {
    let application = Arc::new(Program::default());
    let gate = gate(Arc::new(OpenMesh), application.clone(), "[everybody]\npublish = [\"home.#\"]\n");
    let publish = |topic: &str| may(&gate, SENSOR, "home", Action::Publish(&topic.parse().unwrap()));
    assert_eq!([publish("home.a"), publish("home.secret"), publish("a")], [true, false, false]);
    assert_eq!(*application.0.lock(), ["publish to `home.a`", "publish to `home.secret`"]);
    let home = "home".parse().unwrap();
    let wanted = Request::To(Right::Publish, "home.secret");
    assert!(!gate.explain(&Principal::Node(SENSOR), &home, wanted).is_allowed);
}

#[test]
fn generation_grows_with_policy_changes() {
    let gate = gate(Arc::new(OpenMesh), Arc::new(AllowAll), "[everybody]\npublish = [\"a\"]\n");
    let before = gate.generation();
    assert!(before > 0);
    gate.enforce(None);
    assert!(gate.generation() > before);
    assert!(may(&gate, SENSOR, "home", Action::Govern), "without a policy everything is allowed");
    let uncounted = NodeGate::new(Arc::new(OpenMesh), Arc::<Program>::default(), Events::default());
    let before = uncounted.generation();
    assert!(before >= UNCOUNTED, "the application's answers cannot be cached");
    uncounted.enforce(None);
    assert!(uncounted.generation() > before, "other changes are still visible");
}

#[test]
fn denial_includes_reason() {
    let gate = gate(Closed::mesh(), Arc::new(AllowAll), "[role.sensor]\npublish = [\"a\"]\n");
    for (peer, realm, why) in [
        (SENSOR, "home", "subscribe to `#` (no rule in [role.sensor] allows it)"),
        (SENSOR, "work", "subscribe to `#` (its certificate does not name this realm)"),
        (REVOKED, "home", "subscribe to `#` (its certificate was revoked)"),
    ] {
        let access = Access { peer, realm: &realm.parse().unwrap(), action: Action::Subscribe("#") };
        let forbidden = gate.check(access).unwrap_err();
        assert_eq!(forbidden.action, why);
        gate.refused(&forbidden);
    }
    let mut registry = Registry::default();
    gate.register(&mut registry);
    let mut metrics = String::new();
    prometheus_client::encoding::text::encode(&mut metrics, &registry).unwrap();
    for by in ["policy", "realm", "revocation"] {
        assert!(metrics.contains(&format!("refusals_decided_total{{by=\"{by}\"}} 1")), "{metrics}");
    }
}

#[test]
fn node_changes_only_its_own_plugin_objects() {
    let common = "[all_nodes]\nstate = ['$plugins.#', 'lamps']\nregister = ['$gateway.plugin-logs.*']\n";
    let home = "home".parse().unwrap();
    let may_change =
        |gate: &NodeGate, peer, name: &str| gate.check_change(peer, &home, &name.parse().unwrap()).is_ok();
    let own_status = format!("-_24plugins.status.{SENSOR}");
    let other_status = format!("-_24plugins.status.{OTHER}");
    let reserved = ["-_24plugins.catalog", "-_24plugins.module.ab", "-_24plugins.junk", &other_status];
    for privilege in
        ["[role.display]\nstate = ['#']", "[role.display]\nadmin = 'operator'\n[role.x]\nstate = ['#']"]
    {
        let gate = gate(Closed::mesh(), Arc::new(AllowAll), &format!("{common}{privilege}"));
        for name in reserved {
            assert!(may(&gate, SENSOR, "home", Action::Share(&name.parse().unwrap())), "{name}");
            assert!(!may_change(&gate, SENSOR, name), "{name}");
            assert!(may_change(&gate, OTHER, name), "{name} under {privilege}");
        }
        assert!(may_change(&gate, SENSOR, &own_status));
        assert!(may_change(&gate, SENSOR, "lamps"));
        for (owner, is_allowed) in [(SENSOR, true), (OTHER, false)] {
            let logs = format!("-_24gateway.plugin-logs.{owner}").parse().unwrap();
            assert_eq!(may(&gate, SENSOR, "home", Action::Register(&logs)), is_allowed);
        }
    }
}
