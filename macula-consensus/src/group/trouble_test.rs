//! Full disks and dead members.

use macula_testkit::scaled;

use super::*;
use crate::LogStore as _;
use crate::MemoryFaults;
use crate::group::session::client::Client;
use crate::group::wire::fields::NO_STORAGE;
use crate::group::wire::message::RequestBody;
use crate::objects::{Refusal, Retention};

fn full(is_full: bool) -> MemoryFaults {
    MemoryFaults { fails: is_full, ..MemoryFaults::default() }
}

#[tokio::test(start_paused = true)]
async fn full_disk_is_reported_and_service_resumes() {
    let mut mesh = Mesh::new(30);
    let disk = MemoryStore::default();
    disk.set_faults(full(true));
    let config = CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() };
    mesh.hosts.push(TestHost { number: 1, config, disk: disk.clone(), running: None });
    mesh.start(0);
    let refused = mesh.log(0).append("first").await;
    assert!(matches!(refused, Err(CoordinationError::Store(_))), "{refused:?}");
    disk.set_faults(full(false));
    assert_eq!(mesh.log(0).append("first").await.unwrap(), LogOffset(0));
    // Fill the disk again, this time while the group is running.
    disk.set_faults(full(true));
    let refused = mesh.log(0).append("second").await.unwrap_err().to_string();
    assert!(refused.contains("fault injected by the test"), "{refused}");
    disk.set_faults(full(false));
    mesh.log(0).append("third").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn founder_survives_a_crash_at_any_point() {
    for moment in 0..12 {
        let mut mesh = Mesh::new(31);
        let config = CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() };
        mesh.hosts.push(TestHost { number: 1, config, disk: MemoryStore::default(), running: None });
        mesh.hosts[0].disk.set_sync_time(Duration::from_millis(50));
        mesh.start(0);
        // The crash point varies across the founder's first writes.
        tokio::time::sleep(Duration::from_millis(25 * moment)).await;
        mesh.kill(0).await;
        mesh.start(0);
        mesh.log(0).append("first").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn full_disk_refuses_only_appends() {
    let mesh = Mesh::founded(43, 0).await;
    mesh.log(0).append("first").await.unwrap();
    mesh.hosts[0].disk.set_full(true);
    assert!(mesh.node(0).is_disk_full());
    let begun = Instant::now();
    let refused = mesh.log(0).append("second").await;
    assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::DiskFull))), "{refused:?}");
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    assert_eq!(mesh.log(0).read(LogOffset(0)).await.unwrap().entries.len(), 1);
    mesh.lock(0).acquire(TIMEOUT).await.unwrap().release().await.unwrap();
    mesh.election(0).campaign(Bytes::new()).await.unwrap();
    mesh.log(0).retain(Retention { entries: 1, ..Retention::default() }).await.unwrap();
    mesh.log(0).delete().await.unwrap();
    mesh.hosts[0].disk.set_full(false);
    mesh.log(0).append("third").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn new_handles_reuse_a_writer_until_its_log_is_deleted() {
    let mesh = Mesh::founded(45, 0).await;
    let last_index =
        || mesh.hosts[0].disk.bounds(mesh.hosts[0].disk.groups().unwrap()[0].0).unwrap().unwrap().1;
    mesh.log(0).append("first").await.unwrap();
    let before = last_index();
    for offset in 1..=10 {
        assert_eq!(mesh.log(0).append("next").await.unwrap(), LogOffset(offset));
    }
    assert_eq!(last_index() - before, 10, "each append must be one command");
    mesh.log(0).delete().await.unwrap();
    assert_eq!(mesh.log(0).append("again").await.unwrap(), LogOffset(0));
}

#[tokio::test(start_paused = true)]
async fn full_disk_accepts_a_retried_append() {
    let mesh = Mesh::founded(45, 0).await;
    let log = mesh.log(0);
    log.append("first").await.unwrap();
    log.append_losing_reply("second").await.unwrap();
    mesh.hosts[0].disk.set_full(true);
    assert_eq!(log.append("second").await.unwrap(), LogOffset(1), "a duplicate is acknowledged");
    let refused = log.append("third").await;
    assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::DiskFull))), "{refused:?}");
    mesh.hosts[0].disk.set_full(false);
    assert_eq!(log.append("third").await.unwrap(), LogOffset(2));
    assert_eq!(log.read(LogOffset(0)).await.unwrap().entries.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn appends_succeed_while_a_quorum_has_space() {
    let mesh = Mesh::founded(44, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    for (full_one, is_refused) in [((leader + 1) % 3, false), ((leader + 2) % 3, true)] {
        mesh.hosts[full_one].disk.set_full(true);
        // Lets the follower report its full disk.
        tokio::time::sleep(Duration::from_secs(1)).await;
        for at in 0..3 {
            let appended = mesh.log(at).append("more").await;
            let refused = matches!(appended, Err(CoordinationError::Refused(Refusal::DiskFull)));
            assert!(refused == is_refused && (refused || appended.is_ok()), "{full_one}, {at}: {appended:?}");
        }
    }
    mesh.log((leader + 1) % 3).delete().await.unwrap();
    mesh.hosts[(leader + 1) % 3].disk.set_full(false);
    // Lets the follower report that its disk has space.
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.log(leader).append("more").await.unwrap();
}

#[test]
fn full_disk_is_recognized_by_os_error() {
    let failed = |cause: &str| crate::StoreError::Failed(cause.into());
    let full = failed(&std::io::Error::from_raw_os_error(macula_storage::DISK_FULL_CODE).to_string());
    assert!(full.is_full() && full.to_string().contains("free some space on that disk"), "{full}");
    for other in ["Input/output error (os error 5)", "fault injected by the test", "(os error x)"] {
        assert!(!failed(other).is_full() && failed(other).to_string().ends_with(other));
    }
}

/// A node's clients are served while the group is healthy, even if the local replica has failed.
#[tokio::test(start_paused = true)]
async fn node_with_a_failed_disk_acts_as_a_client() {
    for seed in 35..scaled(36, 38) {
        let mesh = Mesh::founded(seed, 2).await;
        mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
        let leader = mesh.group_leader().unwrap();
        for full_one in [(leader + 1) % 3, leader] {
            let lock = mesh.lock(full_one).acquire(TIMEOUT).await.unwrap();
            mesh.hosts[full_one].disk.set_faults(full(true));
            let begun = Instant::now();
            for at in 0..3 {
                mesh.log(at).append("goes on").await.unwrap();
            }
            assert!(begun.elapsed() <= Duration::from_secs(3), "{:?}", begun.elapsed());
            assert!(lock.is_held(), "seed {seed}, node {full_one}: the session must survive");
            lock.release().await.unwrap();
            let status = mesh.hosts[full_one].status().unwrap();
            assert!(status.has_majority() && status.leader.is_some(), "{status:?}");
            assert!(status.member.unwrap().stopped.is_some());
            mesh.hosts[full_one].disk.set_faults(full(false));
            mesh.until(|mesh| mesh.hosts[full_one].member().is_some_and(|member| member.stopped.is_none()))
                .await;
            mesh.until(|mesh| mesh.hosts.iter().all(|host| host.status().unwrap().silent.is_empty())).await;
        }
    }
}

/// With one-second syncs, heartbeat replies are late and overlap with disk comparisons.
#[tokio::test(start_paused = true)]
async fn leader_survives_slow_disks() {
    for seed in 45..scaled(46, 48) {
        let mesh = Mesh::founded(seed, 2).await;
        mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
        let term = |mesh: &Mesh| mesh.hosts[0].member().unwrap().term;
        let before = term(&mesh);
        mesh.hosts.iter().for_each(|host| host.disk.set_sync_time(Duration::from_secs(1)));
        for round in 0..8 {
            let begun = Instant::now();
            mesh.log(round % 3).append("slowly").await.unwrap();
            assert!(begun.elapsed() <= Duration::from_secs(6), "seed {seed}, {round}: {:?}", begun.elapsed());
        }
        assert_eq!(term(&mesh), before, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn dead_learner_does_not_block_others() {
    let mut mesh = Mesh::new(31);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.add(CoordinationConfig::default());
    let learners = |mesh: &Mesh| mesh.hosts[0].member().map_or(0, |member| member.learners.len());
    mesh.until(|mesh| learners(mesh) == 1).await;
    mesh.kill(1).await;
    for _ in 0..2 {
        mesh.add(CoordinationConfig::default());
    }
    // This must happen within `TIMEOUT`, not after the five minutes of `replace_after`.
    mesh.until(|mesh| mesh.hosts[0].voters() == 3).await;
    // The dead learner returns without disturbing the group.
    mesh.start(1);
    mesh.log(1).append("from the one that was dead").await.unwrap();
    assert_eq!(mesh.hosts[0].voters(), 3);
}

#[tokio::test(start_paused = true)]
async fn leader_tracks_the_age_of_responses() {
    let mut mesh = Mesh::founded(32, 2).await;
    let leader = mesh.group_leader().unwrap();
    let dead = (leader + 1) % 3;
    let node = mesh.node(dead).me();
    mesh.kill(dead).await;
    // Lets the dead member's last response age.
    tokio::time::sleep(Duration::from_secs(4)).await;
    let leader = mesh.group_leader().unwrap();
    let heard = mesh.node(leader).members()[0].heard();
    assert_eq!(heard.len(), 2);
    for (member, age) in heard {
        let is_silent = age.is_none_or(|age| age >= Duration::from_secs(3));
        assert_eq!(is_silent, member.node == node, "{member:?}: {age:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn unreachable_leader_is_not_reported() {
    let mut mesh = Mesh::founded(33, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    let dead = (leader + 1) % 3;
    let last = (leader + 2) % 3;
    let told = |mesh: &Mesh| mesh.hosts[last].status().unwrap();
    assert!(told(&mesh).leader.is_some() && told(&mesh).silent.is_empty());
    let voter =
        |at: usize| told(&mesh).voters.into_iter().find(|voter| voter.node == mesh.node(at).me()).unwrap();
    let leading = voter(leader);
    let following = voter(dead);
    // A freshly started node learns only of live nodes, not of earlier deaths.
    mesh.membership.roster.lock().known.remove(&following.node);
    assert_eq!(told(&mesh).silent, [following]);
    mesh.membership.roster.lock().known.insert(following.node);
    mesh.kill(dead).await;
    mesh.kill(leader).await;
    let died = Instant::now();
    mesh.until(|mesh| told(mesh).leader.is_none()).await;
    assert!(died.elapsed() < Duration::from_secs(2), "must not wait for the failure detector");
    let silent = told(&mesh).silent;
    assert!(silent.len() == 2 && silent.contains(&leading) && silent.contains(&following), "{silent:?}");
    assert!(!told(&mesh).has_majority());
}

#[tokio::test(start_paused = true)]
async fn leader_steps_down_when_its_task_ends() {
    let mesh = Mesh::founded(34, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    mesh.hosts[leader].running.as_ref().unwrap().abort_layer();
    let leads = |host: &TestHost| host.member().is_some_and(|member| member.is_leader());
    mesh.until(|mesh| (0..3).any(|at| at != leader && leads(&mesh.hosts[at]))).await;
    mesh.log((leader + 1) % 3).append("goes on").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn rival_group_is_noticed_and_forgotten_when_gone() {
    let mut mesh = Mesh::founded(12, 2).await;
    // Outlasts the frequent scans for rivals that follow startup.
    tokio::time::sleep(Duration::from_secs(30)).await;
    let members = [0, 1, 2].map(|at| mesh.node(at).me());
    let late = mesh.network.node(4).local().id;
    mesh.network.partition_sides(&members, &[late]);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.until(|mesh| mesh.hosts[3].status().unwrap().group.is_some()).await;
    mesh.network.heal_all();
    let met = Instant::now();
    let sees = |host: &TestHost| host.status().unwrap().foreign.is_some();
    mesh.until(|mesh| sees(&mesh.hosts[3]) && mesh.hosts[..3].iter().any(sees)).await;
    assert!(met.elapsed() < Duration::from_secs(2), "{:?}", met.elapsed());
    mesh.kill(3).await;
    mesh.until(|mesh| !mesh.hosts[..3].iter().any(sees)).await;
}

#[tokio::test(start_paused = true)]
async fn idle_node_learns_the_group_after_a_rolling_restart() {
    let mut mesh = Mesh::founded(14, 2).await;
    for at in 0..3 {
        mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
        mesh.stop(at).await;
        mesh.start(at);
    }
    // Outlasts the frequent scans after startup.
    tokio::time::sleep(Duration::from_secs(30)).await;
    let config = CoordinationConfig::default();
    let disk = MemoryStore::default();
    mesh.hosts.push(TestHost { number: 4, config, disk, running: None });
    mesh.start_idle(3);
    let begun = Instant::now();
    mesh.until(|mesh| mesh.hosts[3].status().unwrap().group.is_some()).await;
    assert!(begun.elapsed() <= Duration::from_secs(3), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn tail_rewinds_after_log_deletion() {
    let mesh = Mesh::founded(13, 0).await;
    let mut tail = mesh.log(0).tail(LogOffset(0));
    for entry in ["one", "two"] {
        mesh.log(0).append(entry).await.unwrap();
        assert_eq!(tail.next().await.unwrap().entry, Bytes::from(entry));
    }
    mesh.log(0).delete().await.unwrap();
    mesh.log(0).append("another").await.unwrap();
    let rewound = tail.next().await;
    assert!(matches!(rewound, Err(CoordinationError::LogRewound { from: LogOffset(0), .. })), "{rewound:?}");
    assert_eq!(tail.next().await.unwrap().entry, Bytes::from("another"));
}

#[tokio::test(start_paused = true)]
async fn leadership_lapses_during_failover_and_keeps_its_token() {
    let mut mesh = Mesh::new(35);
    // The failover takes longer than the lease, but the session survives it.
    let slow = CoordinationConfig {
        timing: crate::Timing::WAN,
        session_ttl: Duration::from_secs(2),
        ..CoordinationConfig::default()
    };
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..slow.clone() });
    for eligible in [true, true, false] {
        mesh.add(CoordinationConfig { eligible, ..slow.clone() });
    }
    mesh.until(|mesh| mesh.hosts[..3].iter().all(votes)).await;
    let election = mesh.election(3);
    election.campaign(Bytes::new()).await.unwrap();
    mesh.until(|_| election.is_leader()).await;
    let token = election.token();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let views = seen.clone();
    election.register_callback(move |view| {
        views.lock().push((view.is_leader, view.leader.map(|leader| leader.token)));
    });
    let leader = mesh.group_leader().unwrap();
    mesh.kill(leader).await;
    mesh.until(|_| seen.lock().len() == 3).await;
    assert_eq!(*seen.lock(), [(true, token), (false, token), (true, token)]);
}

impl Mesh {
    /// Returns the running voters according to the leader.
    fn living_voters(&self) -> Vec<usize> {
        let Some(leader) = self.group_leader() else { return Vec::new() };
        let Some(status) = self.hosts[leader].member().filter(|status| !status.is_changing) else {
            return Vec::new();
        };
        let lives = |at: &usize| self.hosts[*at].running.is_some();
        let votes = |at: &usize| status.voters.iter().any(|voter| voter.node == self.node(*at).me());
        (0..self.hosts.len()).filter(lives).filter(votes).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn group_survives_successive_voter_deaths() {
    let mut mesh = Mesh::founded(39, 5).await;
    mesh.until(|mesh| mesh.living_voters().len() == 3).await;
    let mut dead = Vec::new();
    for round in 0..3 {
        let leader = mesh.group_leader().unwrap();
        let victims = mesh.living_voters().into_iter().filter(|at| (*at == leader) == (round % 2 == 0));
        let victim = victims.max().unwrap();
        let member = mesh.hosts[victim].member().unwrap().me;
        mesh.kill(victim).await;
        dead.push((victim, member));
        let died = Instant::now();
        mesh.until(|mesh| mesh.living_voters().len() == 3).await;
        assert!(died.elapsed() <= Duration::from_secs(15), "round {round}: {:?}", died.elapsed());
        mesh.log(mesh.living_voters()[0]).append("goes on").await.unwrap();
    }
    // A returning node resumes as a learner and is the next replacement.
    let (back, member) = dead[0];
    mesh.start(back);
    mesh.until(|mesh| mesh.hosts[back].member().is_some_and(|status| status.learners.contains(&member)))
        .await;
    let leader = mesh.group_leader().unwrap();
    let victim = mesh.living_voters().into_iter().find(|at| *at != leader).unwrap();
    mesh.kill(victim).await;
    mesh.until(|mesh| mesh.hosts[back].member().is_some_and(|status| status.voters.contains(&member))).await;
}

#[tokio::test(start_paused = true)]
async fn quick_restart_keeps_the_vote() {
    let mut mesh = Mesh::founded(40, 4).await;
    mesh.until(|mesh| mesh.living_voters().len() == 3).await;
    let before = mesh.hosts[mesh.group_leader().unwrap()].member().unwrap();
    for at in mesh.living_voters() {
        let id = mesh.node(at).me();
        mesh.stop(at).await;
        {
            let mut membership = mesh.membership.roster.lock();
            membership.gone.insert(id);
            membership.left.insert(id);
        }
        // Simulates the time that a process takes to restart.
        tokio::time::sleep(Duration::from_secs(2)).await;
        mesh.start(at);
        mesh.until(|mesh| mesh.living_voters().len() == 3).await;
        // Pause before the next restart.
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    let after = mesh.hosts[mesh.group_leader().unwrap()].member().unwrap();
    assert_eq!((after.voters, after.learners), (before.voters, before.learners));
}

/// A new leader must answer quickly, because the leases that the old leader last renewed are about to expire.
#[tokio::test(start_paused = true)]
async fn new_leader_answers_keep_alives_immediately() {
    let mut mesh = Mesh::founded(36, 2).await;
    mesh.until(|mesh| mesh.hosts.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    mesh.kill(leader).await;
    let requester = mesh.node((leader + 1) % 3).default_client().requester.clone();
    let keep_alive = crate::lease::KeepAlive { session: crate::objects::SessionId::default(), number: 1 };
    let pending =
        tokio::spawn(async move { requester.call(RequestBody::KeepAlive(keep_alive), TIMEOUT).await });
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    let led = Instant::now();
    pending.await.unwrap().unwrap();
    assert!(led.elapsed() <= Duration::from_millis(60), "{:?}", led.elapsed());
}

/// If a restarting member claimed to have an empty store, a node that lost its disk could found a second
/// group together with it.
#[tokio::test(start_paused = true)]
async fn node_offers_no_empty_store_before_reading_its_disk() {
    let mut mesh = Mesh::founded(37, 0).await;
    mesh.kill(0).await;
    mesh.start_idle(0);
    let Client { agent, responder, .. } = &**mesh.node(0).default_client();
    assert_eq!(agent.group_id(), None, "its task has not run yet");
    let reply = responder.answer(agent.me(), agent.envelope(RequestBody::Discover)).await;
    assert_eq!(reply.storage, NO_STORAGE);
}
