//! Tests of which nodes get a copy of the group, and of members that lose the right to theirs.

use tokio::time::sleep;

use super::*;
use crate::objects::{ConsumerOptions, Objects, Refusal, Retention};

/// Time within which the leader makes any change that it is going to make.
const SETTLING: Duration = Duration::from_secs(20);

impl Mesh {
    /// Starts public servers, of which the first founds the group, and then sites.
    async fn fleet(seed: u64, servers: usize, sites: usize) -> Self {
        let mut mesh = Self::new(seed);
        for at in 0..servers + sites {
            mesh.add_to_fleet(at >= servers, if at == 0 { Founding::Alone } else { Founding::Others });
        }
        mesh.log(servers + sites - 1).append("first").await.unwrap();
        sleep(SETTLING).await;
        mesh
    }

    fn add_to_fleet(&mut self, is_site: bool, founding: Founding) {
        let at = self.hosts.len();
        self.add(CoordinationConfig { founding, ..CoordinationConfig::default() });
        if is_site {
            self.locate(at, &format!("private site=198.51.100.{at}"));
            self.membership.roster.lock().sites.insert(self.node(at).me());
        } else {
            self.locate(at, "public");
        }
    }

    async fn give_votes(&self, nodes: &[usize]) {
        for at in nodes {
            self.node(0).manage(&Realm::default(), Manage::Add(self.node(*at).me())).await.unwrap();
            self.until(|mesh| votes(&mesh.hosts[*at])).await;
        }
    }

    /// Returns the running nodes that have a replica.
    fn copies(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|at| self.hosts[*at].member().is_some()).collect()
    }

    /// Bars `nodes`, and checks that the next entry is stored without reaching them.
    async fn assert_evicts(&self, nodes: &[usize]) {
        let replicas: Vec<_> = nodes.iter().flat_map(|at| self.node(*at).members()).collect();
        assert_eq!(replicas.len(), nodes.len());
        *self.membership.barred.lock() = nodes.iter().map(|at| self.node(*at).me()).collect();
        self.log(0).append("secret").await.unwrap();
        let stored = self.node(0).members()[0].with_objects(Objects::last_index);
        self.until(|mesh| mesh.copies() == [0]).await;
        for replica in replicas {
            assert!(replica.status().last < Some(stored.0), "{:?}", replica.status());
        }
        assert_eq!(self.log(0).read(LogOffset(0)).await.unwrap().entries[0].entry, "first");
    }
}

#[tokio::test(start_paused = true)]
async fn sites_get_no_copy_unless_there_is_no_server() {
    assert_eq!(Mesh::fleet(1, 1, 3).await.copies(), [0]);
    assert_eq!(Mesh::fleet(2, 2, 2).await.copies(), [0, 1]);
    Mesh::fleet(3, 0, 3).await.until_three_vote().await;
}

#[tokio::test(start_paused = true)]
async fn sites_see_no_vacancy() {
    let mesh = Mesh::fleet(4, 1, 1).await;
    let changes = mesh.node(1).default_client().agent.changes();
    mesh.log(1).append("second").await.unwrap();
    assert!(!changes.has_changed().unwrap(), "a change makes the site offer itself again");
}

#[tokio::test(start_paused = true)]
async fn site_leaves_founding_to_the_server() {
    for server in 0..2 {
        let mut mesh = Mesh::new(5);
        (0..2).for_each(|at| mesh.add_to_fleet(at != server, Founding::Alone));
        mesh.log(1 - server).append("first").await.unwrap();
        assert_eq!(mesh.copies(), [server]);
    }
}

#[tokio::test(start_paused = true)]
async fn site_that_expects_one_founder_asks_the_server_first() {
    for other_sites in [0, 1] {
        let mut mesh = Mesh::fleet(29, 1, other_sites).await;
        let site = 1 + other_sites;
        mesh.kill(0).await;
        sleep(SETTLING).await;
        mesh.add(CoordinationConfig { founders_expected: 1, ..CoordinationConfig::default() });
        mesh.membership.roster.lock().sites.insert(mesh.node(site).me());
        sleep(SETTLING).await;
        mesh.start(0);
        assert_eq!(mesh.log(site).append("second").await.unwrap(), LogOffset(1));
    }
}

#[tokio::test(start_paused = true)]
async fn site_that_expects_one_founder_gives_way_only_to_an_eligible_server() {
    for (server, eligible) in [(0, true), (1, true), (0, false), (1, false)] {
        let mut mesh = Mesh::new(30);
        for at in 0..2 {
            mesh.add(match at == server {
                true => CoordinationConfig {
                    founding: Founding::Alone,
                    eligible,
                    ..CoordinationConfig::default()
                },
                false => CoordinationConfig { founders_expected: 1, ..CoordinationConfig::default() },
            });
        }
        mesh.membership.roster.lock().sites.insert(mesh.node(1 - server).me());
        if !eligible {
            mesh.membership.roster.lock().ineligible.insert(mesh.node(server).me());
        }
        mesh.log(server).append("first").await.unwrap();
        sleep(SETTLING).await;
        assert_eq!(mesh.copies(), [if eligible { server } else { 1 - server }]);
    }
}

#[tokio::test(start_paused = true)]
async fn site_hands_its_group_to_the_first_server() {
    let mut mesh = Mesh::fleet(6, 0, 2).await;
    mesh.add_to_fleet(false, Founding::Others);
    mesh.until(|mesh| mesh.copies() == [2]).await;
    assert_eq!(mesh.log(0).append("second").await.unwrap(), LogOffset(1));
}

#[tokio::test(start_paused = true)]
async fn sites_keep_their_votes_through_outages_until_they_are_removed() {
    let mut mesh = Mesh::fleet(7, 1, 3).await;
    mesh.give_votes(&[1, 2]).await;
    for absent in [0, 1] {
        mesh.kill(absent).await;
        sleep(SETTLING).await;
        assert!(!mesh.copies().contains(&3));
        mesh.start(absent);
        sleep(SETTLING * 2).await;
        mesh.until_voters(&[0, 1, 2]).await;
    }
    for site in [1, 2] {
        mesh.node(0).manage(&Realm::default(), Manage::Remove(mesh.node(site).me())).await.unwrap();
        sleep(SETTLING).await;
    }
    assert_eq!(mesh.copies(), [0]);
}

#[tokio::test(start_paused = true)]
async fn learner_that_becomes_a_site_loses_its_copy() {
    let mesh = Mesh::fleet(8, 2, 0).await;
    mesh.membership.roster.lock().sites.insert(mesh.node(1).me());
    mesh.until(|mesh| mesh.copies() == [0]).await;
}

#[tokio::test(start_paused = true)]
async fn barred_learner_receives_nothing_more() {
    let mesh = Mesh::fleet(9, 2, 0).await;
    mesh.assert_evicts(&[1]).await;
    let added = mesh.node(0).manage(&Realm::default(), Manage::Add(mesh.node(1).me())).await;
    assert!(matches!(added, Err(CoordinationError::Unwilling(_))), "{added:?}");
}

#[tokio::test(start_paused = true)]
async fn barred_majority_leaves_the_group_to_the_server() {
    let mesh = Mesh::fleet(10, 1, 2).await;
    mesh.give_votes(&[1, 2]).await;
    sleep(SETTLING).await;
    mesh.assert_evicts(&[1, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn barred_leader_passes_on_the_entries_that_the_server_lacks() {
    let mesh = Mesh::fleet(11, 1, 2).await;
    mesh.give_votes(&[1, 2]).await;
    mesh.network.partition_sides(&[mesh.node(0).me()], &[mesh.node(1).me(), mesh.node(2).me()]);
    mesh.log(1).append("without the server").await.unwrap();
    mesh.network.heal_all();
    mesh.assert_evicts(&[1, 2]).await;
    assert_eq!(mesh.log(0).read(LogOffset(0)).await.unwrap().entries.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn barred_voter_is_evicted_while_a_server_is_down() {
    let mut mesh = Mesh::fleet(12, 2, 1).await;
    mesh.give_votes(&[2]).await;
    mesh.until_three_vote().await;
    mesh.kill(1).await;
    sleep(SETTLING).await;
    mesh.assert_evicts(&[2]).await;
}

#[tokio::test(start_paused = true)]
async fn site_cannot_fill_the_disk_with_its_logs() {
    let mesh = Mesh::fleet(77, 1, 2).await;
    let log = |at: usize, name: &str| mesh.node(at).log(&Realm::default(), name.parse().unwrap()).unwrap();
    mesh.hosts[0].disk.set_free_bytes(40_000);
    let share = |at: usize| mesh.node(at).fullest_log_share(&Realm::default());
    let van = mesh.node(1).me();
    let writer = log(1, "van.a");
    writer.append(vec![0; 15_000]).await.unwrap();
    assert_eq!((share(0), share(1)), (Some((van, 80)), None));
    writer.append(vec![0; 25_000]).await.unwrap();
    let last = mesh.hosts[0].member().unwrap().last;
    for _ in 0..3 {
        writer.append("more").await.unwrap_err();
    }
    for name in ["van.a", "van.b"] {
        let refused = log(1, name).append("more").await;
        assert!(matches!(refused, Err(CoordinationError::Refused(Refusal::ShareFull))), "{refused:?}");
    }
    assert_eq!(mesh.hosts[0].member().unwrap().last, last, "refusals must write nothing");
    assert_eq!([share(0), share(1)], [Some((van, 100)); 2]);
    log(2, "shop").append("entry").await.unwrap();

    log(0, "van.a").retain(Retention { entries: 10, ..Retention::default() }).await.unwrap();
    assert!(log(1, "van.a").append("more").await.is_err(), "a limit that frees nothing must not help");
    log(0, "van.a").delete().await.unwrap();
    log(1, "van.a").append("more").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn site_cannot_take_all_consumers() {
    let mesh = Mesh::fleet(78, 1, 2).await;
    let open = async |at: usize, number: usize| {
        let log =
            mesh.node(at).log(&Realm::default(), format!("log-{}", number / 50).parse().unwrap()).unwrap();
        log.open_consumer(&format!("run-{number}").parse().unwrap(), ConsumerOptions::default())
            .await
            .map(drop)
    };
    for number in 0..200 {
        open(1, number).await.unwrap();
    }
    assert!(matches!(open(1, 200).await, Err(CoordinationError::Refused(Refusal::Full { .. }))));
    open(1, 0).await.unwrap();
    open(2, 200).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn site_keeps_its_copy_through_an_upgrade_until_it_is_removed() {
    let mut mesh = Mesh::fleet(20, 2, 0).await;
    mesh.stop(0).await;
    mesh.membership.roster.lock().sites.insert(mesh.node(1).me());
    mesh.start(0);
    sleep(SETTLING).await;
    mesh.add_to_fleet(false, Founding::Others);
    mesh.log(2).append("second").await.unwrap();
    sleep(SETTLING * 3).await;
    assert_eq!(mesh.copies(), [0, 1, 2]);
    assert!(!votes(&mesh.hosts[1]));
    mesh.node(0).manage(&Realm::default(), Manage::Remove(mesh.node(1).me())).await.unwrap();
    mesh.until(|mesh| mesh.copies() == [0, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn no_node_uses_a_sites_own_group_during_an_outage() {
    let mut mesh = Mesh::fleet(21, 1, 3).await;
    mesh.give_votes(&[1, 2]).await;
    mesh.log(3).append("second").await.unwrap();
    let others = [0, 1, 3].map(|at| mesh.node(at).me());
    mesh.network.partition_sides(&[mesh.node(2).me()], &others);
    mesh.node(2).recover(&Realm::default(), true).await.unwrap();
    *mesh.membership.ordinary.lock() = [1, 2, 3].map(|at| mesh.node(at).me()).into();
    mesh.network.heal_all();
    let own_entries = mesh.log(2).read(LogOffset(0)).await.unwrap().entries;
    for absent in [0, 1] {
        mesh.kill(absent).await;
        sleep(SETTLING).await;
        for at in [1 - absent, 3] {
            assert!(mesh.log(at).append("without a majority").await.is_err(), "at {at}");
        }
        mesh.start(absent);
        sleep(SETTLING).await;
        mesh.log(3).append("afterwards").await.unwrap();
    }
    assert_eq!(mesh.log(2).read(LogOffset(0)).await.unwrap().entries, own_entries);
}

#[tokio::test(start_paused = true)]
async fn returning_server_stops_after_a_recovery_at_the_second_one() {
    let mut mesh = Mesh::fleet(22, 2, 0).await;
    mesh.kill(0).await;
    sleep(SETTLING).await;
    mesh.node(1).recover(&Realm::default(), false).await.unwrap();
    *mesh.membership.ordinary.lock() = [mesh.node(1).me()].into();
    mesh.start(0);
    sleep(SETTLING).await;
    assert!(mesh.log(0).append("late").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn ineligible_node_does_not_keep_sites_from_voting() {
    let mut mesh = Mesh::new(24);
    mesh.add(CoordinationConfig { eligible: false, ..CoordinationConfig::default() });
    mesh.membership.roster.lock().ineligible.insert(mesh.node(0).me());
    for founding in [Founding::Alone, Founding::Others, Founding::Others] {
        mesh.add_to_fleet(true, founding);
    }
    mesh.until_voters(&[1, 2, 3]).await;
}

/// The arrival of a server without seeds, while the founder is down.
struct Succession {
    is_rebuilt: bool,
    /// Whether an idle site still reports the old group.
    is_reported: bool,
}

impl Mesh {
    /// Kills the founder of a fleet of three, and adds a fourth node. Returns a token of the old group.
    async fn succeed_founder(&mut self, succession: Succession) -> FencingToken {
        let token = self.lock(2).acquire(TIMEOUT).await.unwrap().token();
        let known = self.node(2).default_client().agent.known().unwrap();
        let founder = self.node(0).me();
        sleep(SETTLING).await;
        self.kill(0).await;
        sleep(SETTLING).await;
        self.add_to_fleet(false, Founding::Alone);
        if succession.is_rebuilt {
            self.membership.roster.lock().rebuilt.insert(self.node(3).me(), founder);
        }
        if succession.is_reported {
            self.node(3).default_client().agent.learn(self.node(2).me(), &known);
        }
        token
    }
}

#[tokio::test(start_paused = true)]
async fn rebuilt_server_founds_a_group_with_larger_tokens() {
    for is_reported in [true, false] {
        let mut mesh = Mesh::fleet(23, 1, 2).await;
        let token = mesh.succeed_founder(Succession { is_rebuilt: true, is_reported }).await;
        assert_eq!(mesh.log(3).append("first again").await.unwrap(), LogOffset(0));
        assert!(mesh.hosts[3].status().unwrap().recovering);
        assert!(mesh.lock(2).acquire(TIMEOUT * 3).await.unwrap().token().epoch > token.epoch);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_sites_follow_the_group_of_a_rebuilt_server() {
    let mut mesh = Mesh::fleet(23, 1, 2).await;
    mesh.succeed_founder(Succession { is_rebuilt: true, is_reported: false }).await;
    mesh.log(3).append("first again").await.unwrap();
    let founded = mesh.node(3).default_client().agent.info().unwrap();
    mesh.node(2).default_client().agent.learn(mesh.node(3).me(), &founded);
    sleep(SETTLING).await;
    assert_eq!(mesh.hosts[2].status().unwrap().group, Some(founded.group));
    assert!(mesh.hosts[1..].iter().all(|host| host.status().unwrap().foreign.is_none()));
}

#[tokio::test(start_paused = true)]
async fn rebuilt_server_grants_at_once_if_it_has_outlived_the_old_leases() {
    let mut mesh = Mesh::new(25);
    let config = CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() };
    mesh.hosts.push(TestHost { number: 1, config, disk: MemoryStore::default(), running: None });
    mesh.start_idle(0);
    let me = mesh.node(0).me();
    mesh.membership.roster.lock().rebuilt.insert(me, me);
    sleep(crate::objects::limits::TTL_MAX).await;
    assert!(mesh.lock(0).acquire(Duration::from_secs(1)).await.unwrap().token().epoch.0 > 0);
}

#[tokio::test(start_paused = true)]
async fn solo_founder_waits_until_its_search_has_ended() {
    let mut mesh = Mesh::new(25);
    let config = CoordinationConfig { founding: Founding::Alone, ..CoordinationConfig::default() };
    mesh.hosts.push(TestHost { number: 1, config, disk: MemoryStore::default(), running: None });
    mesh.membership.roster.lock().is_searching = true;
    mesh.start_idle(0);
    mesh.lock(0).acquire(Duration::from_secs(3)).await.unwrap_err();
    mesh.membership.roster.lock().is_searching = false;
    assert!(mesh.lock(0).acquire(Duration::from_secs(1)).await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn survivors_without_disks_found_one_group_and_continue_the_tokens() {
    for (seed, users) in (0..12).zip([1..4, 3..4].iter().cycle()) {
        let mut mesh = Mesh::new(seed);
        mesh.membership.roster.lock().may_have_forgotten = true;
        let config = CoordinationConfig { founding: Founding::Alone, eligible: false, ..Default::default() };
        for at in 0..4 {
            let number = u8::try_from(at).unwrap() + 1;
            mesh.hosts.push(TestHost {
                number,
                config: config.clone(),
                disk: MemoryStore::default(),
                running: None,
            });
            mesh.start_idle(at);
            let me = mesh.node(at).me();
            mesh.membership.roster.lock().ineligible.insert(me);
            mesh.log(at).append("entry").await.unwrap();
        }
        let earlier = mesh.lock(3).acquire(TIMEOUT).await.unwrap();
        mesh.kill(0).await;
        let mut appends = tokio::task::JoinSet::new();
        for log in users.clone().map(|at| mesh.log(at)) {
            appends.spawn(async move { log.append("again").await.unwrap() });
        }
        let mut offsets = appends.join_all().await;
        assert!(!earlier.is_held());
        offsets.sort();
        offsets.dedup();
        assert_eq!(offsets.len(), users.len(), "seed {seed}");
        assert!(mesh.lock(3).acquire(TIMEOUT).await.unwrap().token() > earlier.token());
    }
}

#[tokio::test(start_paused = true)]
async fn new_server_waits_out_an_outage() {
    let mut mesh = Mesh::fleet(26, 1, 2).await;
    mesh.succeed_founder(Succession { is_rebuilt: false, is_reported: true }).await;
    mesh.log(3).append("to a rival").await.unwrap_err();
    assert!(mesh.node(3).awaits_absent_group(&Realm::default()));
    mesh.start(0);
    assert_eq!(mesh.log(3).append("second").await.unwrap(), LogOffset(1));
    assert!(!mesh.node(3).replace_absent_groups());
}

#[tokio::test(start_paused = true)]
async fn new_server_replaces_a_group_that_an_operator_has_given_up() {
    let mut mesh = Mesh::fleet(27, 1, 2).await;
    let token = mesh.succeed_founder(Succession { is_rebuilt: false, is_reported: true }).await;
    sleep(SETTLING).await;
    assert!(mesh.node(3).replace_absent_groups());
    assert_eq!(mesh.log(3).append("first again").await.unwrap(), LogOffset(0));
    assert!(mesh.lock(2).acquire(TIMEOUT * 3).await.unwrap().token().epoch > token.epoch);
}

#[tokio::test(start_paused = true)]
async fn rebuilt_server_leaves_the_recovery_to_a_surviving_copy() {
    let mut mesh = Mesh::fleet(28, 2, 1).await;
    mesh.succeed_founder(Succession { is_rebuilt: true, is_reported: true }).await;
    mesh.log(3).append("to a rival").await.unwrap_err();
    assert!(!mesh.node(3).replace_absent_groups());
    mesh.node(1).recover(&Realm::default(), false).await.unwrap();
    assert_eq!(mesh.log(3).append("second").await.unwrap(), LogOffset(1));
}
