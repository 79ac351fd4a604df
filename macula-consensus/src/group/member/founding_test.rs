//! Tests of founding a group, and of the warnings that founders log while they wait.

use macula_testkit::scaled;

use super::*;

#[tokio::test(start_paused = true)]
async fn listed_founders_form_a_group_within_a_second() {
    let mut mesh = Mesh::new(2);
    let ids: BTreeSet<_> = (1..=3u8).map(|number| mesh.network.node(number).local().id).collect();
    let begun = Instant::now();
    for _ in 0..3 {
        mesh.add(CoordinationConfig {
            founding: Founding::With(ids.clone()),
            ..CoordinationConfig::default()
        });
    }
    mesh.until(|mesh| mesh.group_leader().is_some_and(|at| mesh.hosts[at].voters() == 3)).await;
    assert!(begun.elapsed() <= Duration::from_secs(1), "{:?}", begun.elapsed());
    mesh.log(0).append("first").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn expected_founders_form_exactly_one_group() {
    for seed in 0..scaled(3, 10) {
        let mut mesh = Mesh::new(seed);
        let config = CoordinationConfig { founders_expected: 3, ..CoordinationConfig::default() };
        mesh.add(config.clone());
        mesh.add(config.clone());
        let is_written = async |mesh: &Mesh, at| {
            let log = mesh.log(at);
            matches!(tokio::time::timeout(Duration::from_secs(5), log.append("entry")).await, Ok(Ok(_)))
        };
        assert!(!is_written(&mesh, 0).await, "seed {seed}: the third one may know a group");
        mesh.add(config.clone());
        mesh.until(|mesh| mesh.group_leader().is_some_and(|at| mesh.hosts[at].voters() == 3)).await;
        assert!(is_written(&mesh, 0).await, "seed {seed}");

        // A node with an empty disk must wait while the others are down.
        mesh.kill(1).await;
        mesh.kill(2).await;
        mesh.add(config);
        assert!(!is_written(&mesh, 3).await, "seed {seed}: it has founded a second group");
    }
}

#[tokio::test(start_paused = true)]
async fn connected_solo_founders_form_one_group() {
    let mut mesh = Mesh::new(11);
    for _ in 0..3 {
        mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    }
    mesh.until(|mesh| mesh.hosts.iter().filter(|host| votes(host)).count() == 3).await;
    assert!(mesh.hosts.iter().all(|host| host.status().unwrap().foreign.is_none()));
}

fn expecting(founders_expected: usize) -> CoordinationConfig {
    CoordinationConfig { founders_expected, ..CoordinationConfig::default() }
}

#[tokio::test(start_paused = true)]
async fn founders_find_each_other_among_many_nodes() {
    let mut mesh = Mesh::new(12);
    for at in 0..33 {
        let config =
            if at < 30 { CoordinationConfig { eligible: false, ..expecting(0) } } else { expecting(3) };
        mesh.add(config);
    }
    let begun = Instant::now();
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    assert!(begun.elapsed() <= Duration::from_secs(1), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn known_founder_is_queried_again_among_thousands_of_nodes() {
    let mut mesh = Mesh::new(14);
    mesh.add(expecting(3));
    mesh.add(expecting(3));
    tokio::time::sleep(Duration::from_secs(3)).await;
    let ids = (0..=255).flat_map(|high| (0..16).map(move |low| [[high, low]; 16]));
    mesh.membership
        .roster
        .lock()
        .known
        .extend(ids.map(|id| NodeId::from_bytes(id.as_flattened().try_into().unwrap())));
    let candidates = mesh.node(0).default_client().participant.founder_candidates();
    assert!(candidates.contains(&mesh.node(1).me()) && candidates.len() <= 65, "{}", candidates.len());
}

/// Starts nodes that cannot found a group, in id order. Returns their ids and warnings.
async fn warnings(configs: impl FnOnce(&[NodeId]) -> Vec<CoordinationConfig>) -> (Vec<NodeId>, Vec<String>) {
    let mut mesh = Mesh::new(13);
    let mut numbers = [1, 2, 3];
    numbers.sort_by_key(|number| mesh.network.node(*number).local().id);
    let ids = numbers.map(|number| mesh.network.node(number).local().id);
    let heard = Arc::new(Mutex::new(Vec::new()));
    let configs = configs(&ids);
    for (at, config) in configs.into_iter().enumerate() {
        mesh.hosts.push(TestHost {
            number: numbers[at],
            config,
            disk: MemoryStore::default(),
            running: None,
        });
        mesh.start(at);
        let heard = heard.clone();
        mesh.node(at).events().listen(move |event| {
            assert_eq!(event.name, "group_unavailable");
            heard.lock().push((at, event.fields.last().unwrap().1.clone()));
        });
    }
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(heard.lock().is_empty(), "no warning during startup");
    tokio::time::sleep(TIMEOUT).await;
    let mut heard = heard.lock().clone();
    heard.sort();
    assert!(
        heard.iter().map(|(at, _)| *at).eq(0..mesh.hosts.len()),
        "expected one warning per node: {heard:?}"
    );
    (ids.into(), heard.into_iter().map(|(_, cause)| cause).collect())
}

#[tokio::test(start_paused = true)]
async fn founders_report_what_they_wait_for() {
    let alone = CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() };
    let (ids, said) = warnings(|_| vec![expecting(5), expecting(2), alone]).await;
    assert!(said[0].contains("is 5, but the number of nodes that may found the group is 3"), "{said:?}");
    assert!(said[1].contains("is 2, but the number of nodes that may found the group is 3"), "{said:?}");
    assert!(said[2].starts_with(&format!("node {} is expected to found", ids[0].short())), "{said:?}");

    let listing = |ids: &[NodeId]| CoordinationConfig {
        founding: Founding::With(ids.iter().copied().collect()),
        ..CoordinationConfig::default()
    };
    let (ids, said) = warnings(|ids| vec![listing(ids); 2]).await;
    assert!(said.iter().all(|cause| cause.ends_with(&format!("waiting for {}", ids[2].short()))), "{said:?}");
}
