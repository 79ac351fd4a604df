//! Sealing of a realm's directory records when the gate has a key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_dht::{Directory as _, Record};
use macula_proto::{Access, AllowAll, Forbidden, Gate, Key, NodeId, Realm};
use macula_pubsub::{Payload, PublishOptions, announced_at, retained_at};
use macula_transport::RealmKey;
use parking_lot::Mutex;

use crate::mesh::{Mesh, Node, let_pass, name, publish, realm, subscribe};

#[derive(Default)]
struct Keyed(Mutex<Option<RealmKey>>);

impl Gate for Keyed {
    fn check(&self, _access: Access<'_>) -> Result<(), Forbidden> {
        Ok(())
    }

    fn seal(&self, _realm: &Realm, key: &Key, value: Bytes) -> Bytes {
        self.0.lock().as_ref().map_or(value.clone(), |own| own.seal(key, &value))
    }

    fn unseal(&self, _realm: &Realm, key: &Key, value: &Bytes) -> Option<Bytes> {
        if !RealmKey::is_sealed(value) {
            return Some(value.clone());
        }
        self.0.lock().as_ref()?.open(key, value)
    }
}

async fn retain(node: &Node, topic: &str, value: &str) {
    let payload = Payload::new(value.to_owned());
    node.publish_retained(&realm(), &name(topic), payload, PublishOptions::default()).await.unwrap();
}

async fn retained(node: &Node, pattern: &str) -> Vec<String> {
    let found = node.retained(&realm(), &pattern.parse().unwrap()).await.unwrap();
    found.values.iter().map(|value| String::from_utf8_lossy(&value.payload.bytes).into_owned()).collect()
}

/// Returns the records at `key` as the storing nodes see them.
async fn raw_records(mesh: &Mesh, key: Key) -> Vec<Record> {
    mesh.directory.directory(NodeId::from_bytes([9; 32])).find(key).await.unwrap().records
}

#[tokio::test(start_paused = true)]
async fn sealed_records_require_the_realm_key() {
    let mut mesh = Mesh::new();
    mesh.gate = Arc::new(Keyed(Mutex::new(Some(RealmKey::from_bytes([7; 32])))));
    let [anna, bert] = mesh.nodes();
    mesh.gate = Arc::new(AllowAll);
    let outsider = mesh.node(3);
    let _subscription = subscribe(&bert, "door.*").await;
    retain(&anna, "door.front", "it is open").await;
    for key in
        [announced_at(&realm(), &"door.*".parse().unwrap()), retained_at(&realm(), &name("door.front"))]
    {
        let records = raw_records(&mesh, key).await;
        assert!(!records.is_empty() && records.iter().all(|record| RealmKey::is_sealed(&record.value)));
    }
    assert_eq!(
        (publish(&anna, "door.front", 1).await.peers, publish(&outsider, "door.front", 1).await.peers),
        (1, 0)
    );
    for pattern in ["door.front", "door.#"] {
        assert_eq!(retained(&bert, pattern).await, ["it is open"]);
        assert!(retained(&outsider, pattern).await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn existing_records_are_sealed_once_a_key_is_set() {
    let mut mesh = Mesh::new();
    let gate = Arc::new(Keyed::default());
    mesh.gate = gate.clone();
    let [anna, bert] = mesh.nodes();
    let _subscription = subscribe(&bert, "door.*").await;
    let key = announced_at(&realm(), &"door.*".parse().unwrap());
    assert!(!RealmKey::is_sealed(&raw_records(&mesh, key).await[0].value));
    *gate.0.lock() = Some(RealmKey::from_bytes([7; 32]));
    bert.policy_changed();
    let_pass(Duration::from_secs(1)).await;
    assert!(RealmKey::is_sealed(&raw_records(&mesh, key).await[0].value));
    anna.policy_changed();
    assert_eq!(publish(&anna, "door.front", 1).await.peers, 1);
}
