use tokio::time::advance;

use super::*;

const SERVER: NodeId = NodeId::from_bytes([1; 32]);
const SHOP: NodeId = NodeId::from_bytes([2; 32]);
const VAN: NodeId = NodeId::from_bytes([3; 32]);

fn survey(has_servers: bool, registries: &[NodeId]) -> Survey {
    Survey {
        is_public: false,
        has_servers,
        registries: registries.iter().copied().collect(),
        remote: [SHOP, VAN].into(),
        connected: [VAN].into(),
        has_legacy_gateway: false,
    }
}

#[test]
fn releases_are_compared_by_number() {
    assert!(release_of("macula/0.2.0") < Some(REGISTRIES_SINCE) && release_of("other/9.9.9").is_none());
    assert!(release_of("macula/0.10.0-rc.1") > Some(REGISTRIES_SINCE));
}

#[tokio::test(start_paused = true)]
async fn a_relation_expires() {
    let mut contacts = Contacts::default();
    contacts.update(&survey(true, &[SERVER]));
    assert!(contacts.relate(SHOP) && !contacts.relate(SHOP));
    contacts.update(&survey(true, &[SERVER]));
    assert!(contacts.is_distant(&SHOP) && *contacts.unrelated() == [VAN].into());
    advance(RELATED_FOR).await;
    contacts.update(&survey(true, &[SERVER]));
    assert_eq!(*contacts.unrelated(), [SHOP, VAN].into());
}

#[tokio::test(start_paused = true)]
async fn only_connected_sites_are_asked_until_a_server_turns_out_to_have_no_gateway() {
    let mut contacts = Contacts::default();
    for has_servers in [false, false, true] {
        advance(REGISTRY_TIMEOUT / 2).await;
        contacts.update(&survey(has_servers, &[]));
        assert!(contacts.is_distant(&SHOP) && !contacts.is_distant(&VAN));
    }
    advance(REGISTRY_TIMEOUT / 2).await;
    contacts.update(&survey(true, &[]));
    assert!(!contacts.is_distant(&SHOP) && contacts.unrelated().is_empty());
}
