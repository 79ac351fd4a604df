//! The server and the boards of one run, and the steps with which an operator sets them up.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use macula::mesh::{FleetTerms, Invite};
use macula::testing::{MemoryUdp, Router};
use macula_console::ApplyOptions;
use macula_proto::spelling::canonical;
use macula_simulated_os::Machine;
use tokio::task::spawn_local;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::alerts::OFFLINE_AFTER;
use super::host::Host;
use super::plan::PlantedBug;
use super::revision::{Revision, site_name};
use super::traffic::Traffic;
use crate::batch::VIOLATIONS;
use crate::report::Report;
use crate::sessions::history::{now, start_clock};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The log that captures all exported topics.
pub(super) const HISTORY_LOG: &str = "readings";

const ROUND_TRIP: Duration = Duration::from_millis(50);

const SERVER_ADDR: &str = "203.0.113.2:4000";
const BOARD_ADDR: &str = "192.168.1.2:4000";

const POLICY: &str = include_str!("../../../../macula-ctl/src/commands/fleet/policy.toml");

/// The values that `fleet init` gives to the server.
const SERVER_SETTINGS: [(&str, &str); 7] = [
    ("admin.remote", "change"),
    ("admin.site_metrics", "true"),
    ("fleet.capture_reports", "false"),
    ("fleet.monitor", "true"),
    ("fleet.report", "true"),
    ("fleet.wills", "true"),
    ("security.policy_from_mesh", "true"),
];

/// The values that it writes into the image.
const IMAGE_SETTINGS: [(&str, &str); 8] = [
    ("admin.remote", "change"),
    ("bootstrap.enrol_in_background", "true"),
    ("fleet.report", "true"),
    ("scope.enabled", "true"),
    ("scope.export", "meter/#,door0/#"),
    ("scope.import", "command/#"),
    ("scope.name_from", "node"),
    ("security.policy_from_mesh", "true"),
];

pub(super) struct WorldOptions {
    pub(super) directory: PathBuf,
    pub(super) sites: usize,
    pub(super) has_faults: bool,
    pub(super) bug: Option<PlantedBug>,
    pub(super) is_verbose: bool,
}

pub(super) struct World {
    pub(super) server: Rc<Host>,
    /// The board that should have each site's name.
    pub(super) boards: RefCell<Vec<Rc<Host>>>,
    /// The file that the server has confirmed, with its version. `None` while another is being applied.
    pub(super) applied: Cell<Option<(Revision, u64)>>,
    /// The names of the hosts that a fault has kept from their peers.
    pub(super) disturbed: RefCell<Vec<String>>,
    pub(super) traffic: RefCell<Traffic>,
    /// The sites whose new name the server has yet to confirm.
    pub(super) renaming: RefCell<BTreeSet<usize>>,
    /// Number of boards whose end has begun, and is not in `traffic` yet.
    pub(super) ending_boards: Cell<usize>,
    /// Whether the meters and controllers have to stop, and the valves to stay awake.
    pub(super) is_quiet: Cell<bool>,
    /// Whether a status in the alert topics has yet to follow its node's condition.
    pub(super) has_pending_alert: Cell<bool>,
    pub(super) report: RefCell<Report>,
    /// Cancelled at the first violation.
    pub(super) failed: CancellationToken,
    options: WorldOptions,
    /// The names that each site has had, ending with its current one.
    names: RefCell<Vec<Vec<String>>>,
    internet: MemoryUdp,
    ticket: RefCell<String>,
    board_count: Cell<u16>,
}

impl World {
    pub(super) fn new(options: WorldOptions) -> Rc<Self> {
        start_clock();
        macula_gateway_core::clock::follow_simulated_system_clock();
        Machine::set_turn(ROUND_TRIP);
        let internet = MemoryUdp::default();
        // A power cut needs a router at which to block the server's packets.
        let network = if options.has_faults { internet.site(open_router()) } else { internet.clone() };
        let mut settings = Vec::from(SERVER_SETTINGS.map(|(key, value)| (key, value.to_owned())));
        let offline_after = match options.bug {
            Some(PlantedBug::DelayAlerts) => Duration::from_hours(1),
            Some(PlantedBug::RushAlerts) => Duration::from_secs(1),
            _ => OFFLINE_AFTER,
        };
        settings.push(("fleet.offline_after", format!("{}s", offline_after.as_secs())));
        let server =
            Host::new("server".into(), network, SERVER_ADDR, options.directory.join("server"), settings);
        Rc::new(Self {
            server: Rc::new(server),
            boards: RefCell::default(),
            applied: Cell::new(None),
            disturbed: RefCell::default(),
            traffic: RefCell::default(),
            renaming: RefCell::default(),
            ending_boards: Cell::new(0),
            is_quiet: Cell::new(false),
            has_pending_alert: Cell::new(false),
            names: RefCell::new((0..options.sites).map(|site| vec![site_name(site)]).collect()),
            report: RefCell::default(),
            failed: CancellationToken::new(),
            options,
            internet,
            ticket: RefCell::default(),
            board_count: Cell::new(0),
        })
    }

    /// Takes the steps of `fleet init`.
    pub(super) async fn set_up_server(self: &Rc<Self>) {
        self.switch_on(self.server.clone());
        while self.server.node().is_none() {
            sleep(POLL_INTERVAL).await;
        }
        let ticket = self.server.run(|node, _| async move {
            let operator = node.operator();
            operator.mesh().create("fleet", Vec::new()).await.expect("the mesh should be created");
            operator.deploy_policy(POLICY, false).await.expect("the policy should be deployed");
            for (log, pattern) in [(HISTORY_LOG, "sites/#"), ("audit", "sites/+/$fleet/audit")] {
                node.log(log)?.capture(&canonical(pattern)).await?;
            }
            operator
                .mesh()
                .invite(Invite::new().expires(Duration::from_hours(48)).fleet(FleetTerms::default()))
                .await
        });
        let ticket = ticket.await.expect("the server is running").expect("the server should be set up");
        self.ticket.replace(ticket.to_string());
        self.apply(Revision::default(), ApplyOptions::default()).await;
    }

    /// Creates a board from the image, behind a router of its own, and switches it on after `delay`.
    pub(super) fn new_board(self: &Rc<Self>, site: usize, delay: Duration) -> Rc<Host> {
        let number = self.board_count.replace(self.board_count.get() + 1);
        let router = Router::home([198, 51, 100 + (number / 250) as u8, 1 + (number % 250) as u8].into());
        let mut settings = Vec::from(IMAGE_SETTINGS.map(|(key, value)| (key, value.to_owned())));
        settings.push(("bootstrap.ticket", self.ticket.borrow().clone()));
        settings.retain(|(key, _)| *key != "fleet.report" || !self.has_bug(PlantedBug::MuteSites));
        let directory = self.options.directory.join(number.to_string());
        let mut board =
            Host::new(self.name_of(site), self.internet.site(router), BOARD_ADDR, directory, settings);
        board.site = site;
        board.number = number;
        let board = Rc::new(board);
        board.keep_off(delay);
        self.switch_on(board.clone());
        board
    }

    pub(super) fn boards(&self) -> Vec<Rc<Host>> {
        self.boards.borrow().clone()
    }

    pub(super) fn board(&self, site: usize) -> Rc<Host> {
        self.boards.borrow()[site].clone()
    }

    /// Moves a site's devices to `board`.
    pub(super) fn put_board(&self, board: Rc<Host>) {
        let site = board.site;
        self.boards.borrow_mut()[site] = board;
    }

    pub(super) fn name_of(&self, site: usize) -> String {
        self.names.borrow()[site].last().cloned().unwrap_or_default()
    }

    /// Returns one of the names that the server has confirmed for a site.
    pub(super) fn any_name_of(&self, site: usize) -> String {
        let names = &self.names.borrow()[site];
        let confirmed = names.len() - usize::from(self.renaming.borrow().contains(&site));
        names[rand::random_range(0..confirmed)].clone()
    }

    pub(super) fn add_name(&self, site: usize, name: String) {
        self.names.borrow_mut()[site].push(name);
    }

    /// Returns the site that has or had `name`.
    pub(super) fn site_named(&self, name: &str) -> Option<usize> {
        self.names.borrow().iter().position(|names| names.iter().any(|it| it == name))
    }

    pub(super) fn revision(&self) -> Option<Revision> {
        self.applied.get().map(|(revision, _)| revision)
    }

    /// Applies a file, as often as it takes for the server to confirm it.
    pub(super) async fn apply(&self, revision: Revision, options: ApplyOptions) {
        self.applied.set(None);
        let options = options.batch(if self.has_bug(PlantedBug::IgnoreStages) { 0 } else { revision.batch });
        loop {
            let text = self.text_of(revision);
            match self.server.run(move |_, rollout| async move { rollout.apply(&text, options).await }).await
            {
                Some(Ok(version)) => break self.applied.set(Some((revision, version))),
                Some(Err(error)) => self.fail("file", &format!("the server refused the file: {error}")),
                None => {}
            }
            sleep(POLL_INTERVAL).await;
        }
        self.note(&format!("applied {revision:?}"));
    }

    pub(super) fn has_bug(&self, bug: PlantedBug) -> bool {
        self.options.bug == Some(bug)
    }

    pub(super) fn count(&self, what: &str, count: usize) {
        self.report.borrow_mut().count(what, count);
    }

    pub(super) fn note(&self, text: &str) {
        if self.options.is_verbose {
            println!("{:8.3} {text}", now().as_secs_f64());
        }
    }

    /// Records a violation, which ends the run.
    pub(super) fn fail(&self, kind: &str, text: &str) {
        self.count(&format!("{VIOLATIONS} `{kind}`"), 1);
        self.report.borrow_mut().problems.push(format!("at {:.2?}, {text}", now()));
        self.failed.cancel();
    }

    fn text_of(&self, revision: Revision) -> String {
        let sites = self.options.sites;
        match self.options.bug {
            Some(PlantedBug::StaleSettings) => Revision { exports: 0, ..revision }.text(sites),
            Some(PlantedBug::LeakUsers) => revision.text(sites).replace("[site.", "# [site."),
            _ => revision.text(sites),
        }
    }

    fn switch_on(self: &Rc<Self>, host: Rc<Host>) {
        let world = self.clone();
        spawn_local(async move {
            let error = host.supervise().await;
            world.fail("start", &format!("{} did not start: {error}", host.name));
        });
    }
}

/// Returns a router that passes all of the server's packets unchanged.
fn open_router() -> Router {
    let addr: SocketAddr = SERVER_ADDR.parse().expect("the address is valid");
    let mut router = Router::home(addr.ip());
    router.translates = false;
    router.forwards_to = Some(addr);
    router
}
