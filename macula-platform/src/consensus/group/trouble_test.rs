//! Full disks and dead members.

use super::*;
use crate::consensus::MemoryFaults;
use crate::consensus::group::member::replica::NO_STORAGE;
use crate::consensus::group::wire::message::Question;
use crate::consensus::objects::{Refusal, Retention};

fn full(is_full: bool) -> MemoryFaults {
    MemoryFaults { fails: is_full, ..MemoryFaults::default() }
}

#[tokio::test(start_paused = true)]
async fn who_asks_is_told_that_the_disk_is_full_and_served_once_there_is_room() {
    let mut mesh = Mesh::new(30);
    let disk = MemoryStore::default();
    disk.set_faults(full(true));
    let config = CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() };
    mesh.places.push(Place { number: 1, config, disk: disk.clone(), running: None });
    mesh.start(0);
    let refused = mesh.log(0).append("first").await;
    assert!(matches!(refused, Err(CoordinationError::Store(_))), "{refused:?}");
    disk.set_faults(full(false));
    assert_eq!(mesh.log(0).append("first").await.unwrap(), LogOffset(0));
    // The same with a group that runs.
    disk.set_faults(full(true));
    let refused = mesh.log(0).append("second").await.unwrap_err().to_string();
    assert!(refused.contains("a fault that was asked for"), "{refused}");
    disk.set_faults(full(false));
    mesh.log(0).append("third").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_founder_that_is_killed_at_any_moment_has_a_group_when_it_is_back() {
    for moment in 0..12 {
        let mut mesh = Mesh::new(31);
        let config = CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() };
        mesh.places.push(Place { number: 1, config, disk: MemoryStore::default(), running: None });
        mesh.places[0].disk.set_sync_time(Duration::from_millis(50));
        mesh.start(0);
        // tidy: allow(sleep): paused time, of which its first writes take some
        tokio::time::sleep(Duration::from_millis(25 * moment)).await;
        mesh.kill(0).await;
        mesh.start(0);
        mesh.log(0).append("first").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_entries_at_once_and_nothing_else() {
    let mesh = Mesh::founded(43, 0).await;
    mesh.log(0).append("first").await.unwrap();
    mesh.places[0].disk.set_full(true);
    assert!(mesh.node(0).is_disk_full());
    let begun = Instant::now();
    let refused = mesh.log(0).append("second").await;
    assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::DiskFull))), "{refused:?}");
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    assert_eq!(mesh.log(0).read(LogOffset(0)).await.unwrap().entries.len(), 1);
    mesh.lock(0).acquire(PATIENCE).await.unwrap().release().await.unwrap();
    mesh.election(0).campaign(Bytes::new()).await.unwrap();
    mesh.log(0).retain(Retention { entries: 1, ..Retention::default() }).await.unwrap();
    mesh.log(0).delete().await.unwrap();
    mesh.places[0].disk.set_full(false);
    mesh.log(0).append("third").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_no_entry_that_is_in_the_log_already() {
    let mesh = Mesh::founded(45, 0).await;
    let log = mesh.log(0);
    log.append("first").await.unwrap();
    log.append_unheard("second").await.unwrap();
    mesh.places[0].disk.set_full(true);
    assert_eq!(log.append("second").await.unwrap(), LogOffset(1), "the log has it");
    let refused = log.append("third").await;
    assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::DiskFull))), "{refused:?}");
    mesh.places[0].disk.set_full(false);
    assert_eq!(log.append("third").await.unwrap(), LogOffset(2));
    assert_eq!(log.read(LogOffset(0)).await.unwrap().entries.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn entries_are_taken_as_long_as_a_majority_has_room() {
    let mesh = Mesh::founded(44, 2).await;
    mesh.until(|mesh| mesh.places.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    for (full_one, is_refused) in [((leader + 1) % 3, false), ((leader + 2) % 3, true)] {
        mesh.places[full_one].disk.set_full(true);
        // tidy: allow(sleep): paused time; until it has said so
        tokio::time::sleep(Duration::from_secs(1)).await;
        for at in 0..3 {
            let appended = mesh.log(at).append("more").await;
            let refused = matches!(appended, Err(CoordinationError::Refused(Refusal::DiskFull)));
            assert!(refused == is_refused && (refused || appended.is_ok()), "{full_one}, {at}: {appended:?}");
        }
    }
    mesh.log((leader + 1) % 3).delete().await.unwrap();
    mesh.places[(leader + 1) % 3].disk.set_full(false);
    // tidy: allow(sleep): paused time; until it has said so
    tokio::time::sleep(Duration::from_secs(1)).await;
    mesh.log(leader).append("more").await.unwrap();
}

#[test]
fn a_full_disk_is_told_by_what_the_system_says() {
    let failed = |cause: &str| crate::consensus::StoreError::Failed(cause.into());
    let full = failed(&std::io::Error::from_raw_os_error(28).to_string());
    assert!(full.is_full() && full.to_string().contains("free some space on that disk"), "{full}");
    for other in ["Input/output error (os error 5)", "a fault that was asked for", "(os error x)"] {
        assert!(!failed(other).is_full() && failed(other).to_string().ends_with(other));
    }
}

/// The clients of a node are served as long as the group is well, whatever became of the node's own part in it.
#[tokio::test(start_paused = true)]
async fn who_has_no_room_on_its_disk_uses_the_group_through_others() {
    for seed in 35..38 {
        let mesh = Mesh::founded(seed, 2).await;
        mesh.until(|mesh| mesh.places.iter().all(votes)).await;
        let leader = mesh.group_leader().unwrap();
        for full_one in [(leader + 1) % 3, leader] {
            let lock = mesh.lock(full_one).acquire(PATIENCE).await.unwrap();
            mesh.places[full_one].disk.set_faults(full(true));
            let begun = Instant::now();
            for at in 0..3 {
                mesh.log(at).append("goes on").await.unwrap();
            }
            assert!(begun.elapsed() <= Duration::from_secs(3), "{:?}", begun.elapsed());
            assert!(lock.is_held(), "seed {seed}, node {full_one}: its session goes on, too");
            lock.release().await.unwrap();
            let status = mesh.places[full_one].status().unwrap();
            assert!(status.has_majority() && status.leader.is_some(), "{status:?}");
            assert!(status.member.unwrap().stopped.is_some());
            mesh.places[full_one].disk.set_faults(full(false));
            mesh.until(|mesh| mesh.places[full_one].member().is_some_and(|member| member.stopped.is_none()))
                .await;
            mesh.until(|mesh| mesh.places.iter().all(|place| place.status().unwrap().silent.is_empty()))
                .await;
        }
    }
}

/// Where a sync takes a second, heartbeats are answered late, and members compare their disks meanwhile.
#[tokio::test(start_paused = true)]
async fn a_leader_keeps_its_place_when_all_disks_get_slow() {
    for seed in 45..48 {
        let mesh = Mesh::founded(seed, 2).await;
        mesh.until(|mesh| mesh.places.iter().all(votes)).await;
        let term = |mesh: &Mesh| mesh.places[0].member().unwrap().term;
        let before = term(&mesh);
        mesh.places.iter().for_each(|place| place.disk.set_sync_time(Duration::from_secs(1)));
        for round in 0..8 {
            let begun = Instant::now();
            mesh.log(round % 3).append("slowly").await.unwrap();
            assert!(begun.elapsed() <= Duration::from_secs(6), "seed {seed}, {round}: {:?}", begun.elapsed());
        }
        assert_eq!(term(&mesh), before, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_died_does_not_hold_up_others() {
    let mut mesh = Mesh::new(31);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.add(CoordinationConfig::default());
    let learners = |mesh: &Mesh| mesh.places[0].member().map_or(0, |member| member.learners.len());
    mesh.until(|mesh| learners(mesh) == 1).await;
    mesh.kill(1).await;
    for _ in 0..2 {
        mesh.add(CoordinationConfig::default());
    }
    // Within `PATIENCE`, and not after the five minutes that a voter is waited for.
    mesh.until(|mesh| mesh.places[0].voters() == 3).await;
    // The dead one comes back as what it was, and harms nobody.
    mesh.start(1);
    mesh.log(1).append("from the one that was dead").await.unwrap();
    assert_eq!(mesh.places[0].voters(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_leader_knows_how_long_ago_each_member_answered() {
    let mut mesh = Mesh::founded(32, 2).await;
    let leader = mesh.group_leader().unwrap();
    let dead = (leader + 1) % 3;
    let node = mesh.node(dead).me();
    mesh.kill(dead).await;
    // tidy: allow(sleep): paused time; the dead one is silent for so long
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
async fn nobody_is_said_to_lead_who_is_not_heard_or_out_of_reach() {
    let mut mesh = Mesh::founded(33, 2).await;
    mesh.until(|mesh| mesh.places.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    let dead = (leader + 1) % 3;
    let last = (leader + 2) % 3;
    let told = |mesh: &Mesh| mesh.places[last].status().unwrap();
    assert!(told(&mesh).leader.is_some() && told(&mesh).silent.is_empty());
    let voter =
        |at: usize| told(&mesh).voters.into_iter().find(|voter| voter.node == mesh.node(at).me()).unwrap();
    let leading = voter(leader);
    let following = voter(dead);
    // A node that starts knows of no death: of those who live it hears.
    mesh.around.0.lock().0.remove(&following.node);
    assert_eq!(told(&mesh).silent, [following]);
    mesh.around.0.lock().0.insert(following.node);
    mesh.kill(dead).await;
    mesh.kill(leader).await;
    let died = Instant::now();
    mesh.until(|mesh| told(mesh).leader.is_none()).await;
    assert!(died.elapsed() < Duration::from_secs(2), "long before membership is sure that anybody is dead");
    let silent = told(&mesh).silent;
    assert!(silent.len() == 2 && silent.contains(&leading) && silent.contains(&following), "{silent:?}");
    assert!(!told(&mesh).has_majority());
}

#[tokio::test(start_paused = true)]
async fn who_does_its_duties_no_more_does_not_lead() {
    let mesh = Mesh::founded(34, 2).await;
    mesh.until(|mesh| mesh.places.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    mesh.places[leader].running.as_ref().unwrap().task.abort();
    let leads = |place: &Place| place.member().is_some_and(|member| member.is_leader());
    mesh.until(|mesh| (0..3).any(|at| at != leader && leads(&mesh.places[at]))).await;
    mesh.log((leader + 1) % 3).append("goes on").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_hears_of_another_group_when_that_asks_and_forgets_it_when_that_is_gone() {
    let mut mesh = Mesh::founded(12, 2).await;
    // Its members look around by themselves only now and then.
    // tidy: allow(sleep): paused time; they are not new any more
    tokio::time::sleep(Duration::from_secs(30)).await;
    let members = [0, 1, 2].map(|at| mesh.node(at).me());
    let late = mesh.network.node(4).local().id;
    mesh.network.partition_sides(&members, &[late]);
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() });
    mesh.until(|mesh| mesh.places[3].status().unwrap().group.is_some()).await;
    mesh.network.heal_all();
    let met = Instant::now();
    let sees = |place: &Place| place.status().unwrap().foreign.is_some();
    mesh.until(|mesh| sees(&mesh.places[3]) && mesh.places[..3].iter().any(sees)).await;
    assert!(met.elapsed() < Duration::from_secs(2), "{:?}", met.elapsed());
    mesh.kill(3).await;
    mesh.until(|mesh| !mesh.places[..3].iter().any(sees)).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_needs_no_group_soon_knows_it_also_after_all_voters_were_restarted() {
    let mut mesh = Mesh::founded(14, 2).await;
    for at in 0..3 {
        mesh.until(|mesh| mesh.places.iter().all(votes)).await;
        mesh.stop(at).await;
        mesh.start(at);
    }
    // tidy: allow(sleep): paused time; they are not new any more
    tokio::time::sleep(Duration::from_secs(30)).await;
    let config = CoordinationConfig::default();
    let disk = MemoryStore::default();
    mesh.places.push(Place { number: 4, config, disk, running: None });
    mesh.start_idle(3);
    let begun = Instant::now();
    mesh.until(|mesh| mesh.places[3].status().unwrap().group.is_some()).await;
    assert!(begun.elapsed() <= Duration::from_secs(3), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_tail_begins_anew_when_its_log_was_deleted() {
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
async fn leadership_pauses_while_the_group_does_not_answer_and_goes_on_under_the_same_token() {
    let mut mesh = Mesh::new(35);
    // The group needs longer for a new leader than a lease lasts, but the session outlives that.
    let slow = CoordinationConfig {
        timing: crate::consensus::Timing::WAN,
        session_ttl: Duration::from_secs(2),
        ..CoordinationConfig::default()
    };
    mesh.add(CoordinationConfig { founding: Founding::Alone, ..slow.clone() });
    for eligible in [true, true, false] {
        mesh.add(CoordinationConfig { eligible, ..slow.clone() });
    }
    mesh.until(|mesh| mesh.places[..3].iter().all(votes)).await;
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
    /// Those that run and have a vote, as the leader sees it.
    fn living_voters(&self) -> Vec<usize> {
        let Some(leader) = self.group_leader() else { return Vec::new() };
        let Some(status) = self.places[leader].member().filter(|status| !status.is_changing) else {
            return Vec::new();
        };
        let lives = |at: &usize| self.places[*at].running.is_some();
        let votes = |at: &usize| status.voters.iter().any(|voter| voter.node == self.node(*at).me());
        (0..self.places.len()).filter(lives).filter(votes).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn one_death_after_the_other_does_not_stop_those_who_live() {
    let mut mesh = Mesh::founded(39, 5).await;
    mesh.until(|mesh| mesh.living_voters().len() == 3).await;
    let mut dead = Vec::new();
    for round in 0..3 {
        let leader = mesh.group_leader().unwrap();
        let victims = mesh.living_voters().into_iter().filter(|at| (*at == leader) == (round % 2 == 0));
        let victim = victims.max().unwrap();
        let member = mesh.places[victim].member().unwrap().me;
        mesh.kill(victim).await;
        dead.push((victim, member));
        let died = Instant::now();
        mesh.until(|mesh| mesh.living_voters().len() == 3).await;
        assert!(died.elapsed() <= Duration::from_secs(15), "round {round}: {:?}", died.elapsed());
        mesh.log(mesh.living_voters()[0]).append("goes on").await.unwrap();
    }
    // Back again they follow with what they have, and are the next ones.
    let (back, member) = dead[0];
    mesh.start(back);
    mesh.until(|mesh| mesh.places[back].member().is_some_and(|status| status.learners.contains(&member)))
        .await;
    let leader = mesh.group_leader().unwrap();
    let victim = mesh.living_voters().into_iter().find(|at| *at != leader).unwrap();
    mesh.kill(victim).await;
    mesh.until(|mesh| mesh.places[back].member().is_some_and(|status| status.voters.contains(&member))).await;
}

#[tokio::test(start_paused = true)]
async fn who_starts_again_soon_keeps_its_vote() {
    let mut mesh = Mesh::founded(40, 4).await;
    mesh.until(|mesh| mesh.living_voters().len() == 3).await;
    let before = mesh.places[mesh.group_leader().unwrap()].member().unwrap();
    for at in mesh.living_voters() {
        let id = mesh.node(at).me();
        mesh.stop(at).await;
        {
            let mut around = mesh.around.0.lock();
            around.1.insert(id);
            around.2.insert(id);
        }
        // tidy: allow(sleep): paused time; as long as a process takes to start again
        tokio::time::sleep(Duration::from_secs(2)).await;
        mesh.start(at);
        mesh.until(|mesh| mesh.living_voters().len() == 3).await;
        // tidy: allow(sleep): paused time; until the next one
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    let after = mesh.places[mesh.group_leader().unwrap()].member().unwrap();
    assert_eq!((after.voters, after.learners), (before.voters, before.learners));
}

/// Leases that have waited since before the leader died are about to end.
#[tokio::test(start_paused = true)]
async fn the_next_leader_answers_keep_alives_before_its_next_heartbeat() {
    let mut mesh = Mesh::founded(36, 2).await;
    mesh.until(|mesh| mesh.places.iter().all(votes)).await;
    let leader = mesh.group_leader().unwrap();
    mesh.kill(leader).await;
    let agent = mesh.node((leader + 1) % 3).agent().clone();
    let keep_alive = crate::consensus::lease::KeepAlive {
        session: crate::consensus::objects::SessionId::default(),
        number: 1,
    };
    let asked = tokio::spawn(async move { agent.ask(Question::KeepAlive(keep_alive), PATIENCE).await });
    mesh.until(|mesh| mesh.group_leader().is_some()).await;
    let led = Instant::now();
    asked.await.unwrap().unwrap();
    assert!(led.elapsed() <= Duration::from_millis(60), "{:?}", led.elapsed());
}

/// Else somebody who has lost its disk would found a second group with it.
#[tokio::test(start_paused = true)]
async fn a_node_that_has_not_read_its_disk_yet_offers_no_empty_store() {
    let mut mesh = Mesh::founded(37, 0).await;
    mesh.kill(0).await;
    mesh.start_idle(0);
    let agent = mesh.node(0).agent();
    assert_eq!(agent.group_id(), None, "its task has not run yet");
    let reply = agent.answer(agent.me(), agent.question(Question::Where)).await;
    assert_eq!(reply.storage, NO_STORAGE);
}
