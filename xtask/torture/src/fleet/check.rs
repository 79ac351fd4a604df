//! The invariants of a fleet.
//!
//! | Kind | Invariant |
//! |---|---|
//! | `name` | A board enrols under its own name. One whose name is taken is refused, and listed as waiting |
//! | `clone` | The server reports a clone, and gives the site to its original for good |
//! | `file` | The server keeps the file that it has confirmed |
//! | `status` | A site that is reported as current has exactly its settings and users, and no site refuses them |
//! | `users` | A site never has another site's user, and its own can sign in |
//! | `stages` | A harmful change reaches only one stage of the sites that had settings, and none of them twice |
//! | `progress` | After the faults, all sites become current and all replaced boards are retired |
//!
//! [`super::traffic`] has those of readings and commands, and [`super::alerts`] those of the sites' statuses.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use macula::config::Origin;
use macula::coordination::LogOffset;
use macula::{Error, Node, NodeId};
use macula_console::api::SettingsState;
use macula_console::{ApplyOptions, SiteRollout};
use macula_gateway::UsersFile;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::device;
use super::host::Host;
use super::revision::{HARMFUL_ALPN, Revision, SITE_PREFIX, site_name};
use super::traffic::{Delivery, Receiver, Tag, Violation};
use super::world::{HISTORY_LOG, POLL_INTERVAL, World};
use crate::report::ALLOWED;
use crate::sessions::history::now;

/// Time allowed for anything that must happen eventually. It covers a trial and the longest delay between two enrolment requests.
const PROGRESS_TIMEOUT: Duration = Duration::from_mins(8);

#[derive(Default)]
struct Observer {
    states: BTreeMap<NodeId, SettingsState>,
    /// The boards that have been current. Others do not wait for a stage.
    established: BTreeSet<NodeId>,
    trials: Vec<HarmfulTrial>,
}

struct HarmfulTrial {
    board: Rc<Host>,
    alpn: String,
    is_staged: bool,
    has_ended: bool,
}

/// Checks the invariants that hold at all times. Never returns.
pub(super) async fn observe(world: Rc<World>) {
    let mut observer = Observer::default();
    loop {
        sleep(POLL_INTERVAL).await;
        observer.check_server(&world);
        for board in world.boards() {
            observer.check_stages(&world, &board);
            if let Some(user) = users_of(&board)
                .iter()
                .find(|it| it.starts_with(SITE_PREFIX) && **it != site_name(board.site))
            {
                world.fail("users", &format!("{} has the user of {user}", board.name));
            }
        }
    }
}

/// Waits until a board has its certificate.
pub(super) async fn enrolment(world: &World, board: &Host) {
    eventually(world, "progress", async || {
        scope_of(board).is_none().then(|| format!("{} has not enrolled", board.name))
    })
    .await;
}

/// Waits until the server lists a board as one whose name is taken.
pub(super) async fn refusal(world: &World, namesake: &Host) {
    eventually(world, "name", async || {
        if let Some(scope) = scope_of(namesake) {
            world.fail("name", &format!("a second board has enrolled as {scope}"));
        }
        let waiting =
            world.server.node().map(|node| node.operator().mesh().waiting_boards()).unwrap_or_default();
        let is_listed = waiting.iter().any(|it| Some(it.id) == namesake.id() && it.is_name_taken);
        (!is_listed).then(|| format!("the second {} is not listed as waiting", namesake.name))
    })
    .await;
}

/// Waits until the server lists exactly the fleet's boards, as members that are current.
pub(super) async fn convergence(world: &World) {
    let revision = world.revision().expect("no file is being applied");
    eventually(world, "progress", async || {
        let listing =
            world.server.run(|node, rollout| async move { (rollout.sites(), node.members().len()) });
        let Some((sites, members)) = listing.await else { return Some("the server is down".into()) };
        retry_after_outage(world, revision, &sites).await;
        let boards: BTreeMap<_, _> =
            world.boards().into_iter().filter_map(|it| Some((it.node()?.node_id(), it))).collect();
        if let Some(site) =
            sites.iter().find(|it| it.state != SettingsState::Current && boards.contains_key(&it.id))
        {
            return Some(format!("{} is {:?}: {:?}", site.name, site.state, site.problem));
        }
        if let Some(site) = sites.iter().find(|it| !boards.contains_key(&it.id)) {
            return Some(format!(
                "{} is listed with the board {}, which is gone",
                site.name,
                site.id.short()
            ));
        }
        let has_old_name = |board: &&Rc<Host>| {
            let suffix = format!(".{}", world.name_of(board.site));
            board.node().is_some_and(|node| {
                node.operator().scope().is_none_or(|it| !it.prefix().as_str().ends_with(&suffix))
            })
        };
        if let Some(board) = boards.values().find(has_old_name) {
            return Some(format!("{} does not use the name {}", board.name, world.name_of(board.site)));
        }
        if sites.len() < world.boards.borrow().len() || members <= sites.len() {
            return Some(format!("the server has only {} sites and {members} members", sites.len()));
        }
        sites.iter().for_each(|site| check_site(world, revision, site, &boards[&site.id]));
        None
    })
    .await;
}

/// Checks that the table of the data directory describes every node's files.
pub(super) fn data_directories(world: &World) {
    for host in world.boards.borrow().iter().chain([&world.server]) {
        for deviation in macula_files::layout::deviations(&host.data_dir()).unwrap_or_default() {
            world.fail("layout", &format!("in the data directory of {}, {deviation}", host.name));
        }
    }
}

pub(super) async fn sign_ins(world: &Rc<World>) {
    let common_user = world.revision().expect("no file is being applied").common_user();
    let mut tasks = JoinSet::new();
    for board in world.boards() {
        let world = world.clone();
        let users = [common_user.clone(), site_name(board.site)];
        tasks.spawn_local(async move {
            for user in users {
                if !device::signs_in(&board, &user).await {
                    world.fail("users", &format!("{user} cannot sign in at {}", board.name));
                }
            }
        });
    }
    tasks.join_all().await;
}

/// Sends each device one more command, once it has a session at its last board.
pub(super) async fn last_commands(world: &World) {
    for board in world.boards() {
        for device in [Receiver::Lamp, Receiver::Valve] {
            eventually(world, "commands", async || {
                let is_subscribed = board.subscribers.borrow().contains(&device);
                let is_sent =
                    is_subscribed && device::send_command(world, board.site, device).await.is_some();
                (!is_sent).then(|| format!("the {device:?} of {} cannot be commanded", board.name))
            })
            .await;
        }
    }
}

/// Publishes one more reading at each site, and waits until all acknowledged messages have arrived.
/// The meters of the first `subscribers` sites also subscribe to commands.
pub(super) async fn deliveries(world: &Rc<World>, subscribers: usize) {
    let mut tasks = JoinSet::new();
    for board in world.boards() {
        let takes_commands = board.site < subscribers;
        tasks.spawn_local(device::send_reading(world.clone(), board, takes_commands));
    }
    if tasks.join_all().await.contains(&None) {
        world.fail("readings", "a site that is current has not accepted a reading");
    }
    eventually(world, "progress", async || {
        (world.ending_boards.get() > 0).then(|| "a board is not retired".into())
    })
    .await;
    let deadline = now() + PROGRESS_TIMEOUT;
    let mut next = LogOffset(0);
    let outcome = loop {
        if let Some(Ok((messages, end))) = world.server.run(move |node, _| read_history(node, next)).await {
            messages.into_iter().for_each(|(topic, tag)| record_reading(world, &topic, tag));
            next = end;
        }
        let outcome = world.traffic.borrow().check_complete();
        if outcome.is_ok() || now() >= deadline {
            break outcome;
        }
        sleep(POLL_INTERVAL).await;
    };
    let traffic = world.traffic.borrow();
    match traffic.check_deliveries().and(outcome) {
        Ok(0) => {}
        Ok(excused) => world.count(&format!("{ALLOWED} a board's reported loss: messages"), excused),
        Err(Violation { kind, text }) => world.fail(kind, &text),
    }
    world.count("acknowledged messages", traffic.acknowledged.len());
    if let carried_over @ 1.. = traffic.carried_over() {
        world.count("commands that have waited across a replacement", carried_over);
    }
}

/// Records an entry of the history as a delivery to the site whose name it has.
fn record_reading(world: &World, topic: &str, tag: Tag) {
    match topic.split('.').nth(1).and_then(|name| world.site_named(name)) {
        Some(site) => {
            world.traffic.borrow_mut().deliveries.push(Delivery {
                site,
                receiver: Receiver::History,
                client: 0,
                tag,
                at: now(),
                gateway: None,
            });
        }
        None => world.fail("misfiled", &format!("the history has `{tag}` on {topic}")),
    }
}

impl Observer {
    fn check_server(&mut self, world: &World) {
        let Some(((revision, version), rollout)) = world.applied.get().zip(world.server.rollout()) else {
            return;
        };
        if rollout.file().map(|file| file.version) != Some(version) {
            world.fail("file", "the server has lost the file that it had confirmed");
        }
        for site in rollout.sites() {
            if self.states.insert(site.id, site.state) != Some(site.state) {
                world.note(&format!(
                    "{} ({}) is {:?}: {:?}",
                    site.name,
                    site.id.short(),
                    site.state,
                    site.problem
                ));
                world.count(&format!("sites that became {:?}", site.state), 1);
            }
            if let Some(board) = world.boards().iter().find(|board| board.id() == Some(site.id)) {
                // The settings of a clone say nothing about those of its original.
                if site.state == SettingsState::Current && !board.is_impersonated.get() {
                    self.established.insert(site.id);
                }
                check_site(world, revision, &site, board);
            }
        }
    }

    fn check_stages(&mut self, world: &World, board: &Rc<Host>) {
        let Some(node) = board.node() else { return };
        let alpn = node.operator().get_config("quic.alpn").expect("the key exists").value.to_string();
        let mut is_new = alpn.contains(HARMFUL_ALPN);
        for trial in self.trials.iter_mut().filter(|trial| Rc::ptr_eq(&trial.board, board)) {
            if trial.alpn == alpn && trial.has_ended {
                world.fail("stages", &format!("{} tries {alpn} again", board.name));
            }
            trial.has_ended |= trial.alpn != alpn;
            is_new &= trial.alpn != alpn;
        }
        if !is_new {
            return;
        }
        world.note(&format!("{} tries {alpn}", board.name));
        let is_staged = self.established.contains(&node.node_id());
        let holds_up = |it: &&HarmfulTrial| it.alpn == alpn && it.is_staged && !it.board.is_destroyed();
        if let Some(earlier) = self.trials.iter().find(holds_up).filter(|_| is_staged) {
            world.fail("stages", &format!("{alpn} has reached {} after {}", board.name, earlier.board.name));
        }
        self.trials.push(HarmfulTrial { board: board.clone(), alpn, is_staged, has_ended: false });
    }
}

/// Compares the server's report about a site with its board.
fn check_site(world: &World, revision: Revision, site: &SiteRollout, board: &Host) {
    let name = &board.name;
    if world.site_named(&site.name) != Some(board.site) {
        world.fail("name", &format!("{name} has enrolled as {}", site.name));
    }
    if site.state == SettingsState::Refused {
        world.fail("status", &format!("{name} has refused its settings: {:?}", site.problem));
    }
    let is_current = site.state == SettingsState::Current && !board.is_impersonated.get();
    let Some(node) = board.node().filter(|_| is_current) else { return };
    for (key, expected) in revision.settings() {
        let entry = node.operator().get_config(key).expect("the key exists");
        let actual = (entry.origin != Origin::Default).then(|| entry.value.to_string());
        if actual != expected {
            world.fail(
                "status",
                &format!("{name} is current with {key} = {actual:?} instead of {expected:?}"),
            );
        }
    }
    let users = users_of(board);
    if users != revision.users(&site_name(board.site)) {
        world.fail("status", &format!("{name} is current in {revision:?} with the users {users:?}"));
    }
}

/// Runs `fleet apply --retry` once if a site has rolled back, since a trial cannot tell an outage from a harmful change.
async fn retry_after_outage(world: &World, revision: Revision, sites: &[SiteRollout]) {
    let is_excused = |site: &SiteRollout| {
        site.state == SettingsState::RolledBack
            && world.disturbed.borrow().iter().any(|name| {
                world.site_named(name) == world.site_named(&site.name) || *name == world.server.name
            })
    };
    if sites.iter().any(is_excused) {
        world.disturbed.take();
        world.count(&format!("{ALLOWED} an outage during a trial: retries"), 1);
        world.apply(revision, ApplyOptions::default().retry()).await;
    }
}

/// Waits until there is no `obstacle`, and otherwise reports the last one.
pub(super) async fn eventually(world: &World, kind: &str, mut obstacle: impl AsyncFnMut() -> Option<String>) {
    let deadline = now() + PROGRESS_TIMEOUT;
    while let Some(obstacle) = obstacle().await {
        if now() >= deadline {
            return world.fail(kind, &obstacle);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn scope_of(board: &Host) -> Option<String> {
    board.node().and_then(|node| node.operator().mesh().scope_of(&node.node_id()))
}

fn users_of(board: &Host) -> BTreeSet<String> {
    UsersFile::at(board.data_dir().join("users")).names().unwrap_or_default().into_iter().collect()
}

/// Returns the readings from `next` on with their topics, and the offset that follows them.
async fn read_history(node: Node, mut next: LogOffset) -> Result<(Vec<(String, Tag)>, LogOffset), Error> {
    let log = node.log(HISTORY_LOG)?;
    let mut messages = Vec::new();
    loop {
        let entries = log.read(next).await?.entries;
        let Some(last) = entries.last() else { return Ok((messages, next)) };
        next = LogOffset(last.offset.0 + 1);
        for entry in &entries {
            let reading = entry.message().filter(|it| it.topic.as_str().ends_with(".meter.hall"));
            messages.extend(reading.and_then(|it| Some((it.topic.to_string(), Tag::parse(&it.payload)?))));
        }
    }
}
