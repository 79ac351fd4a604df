//! Collects the nodes' real problems and the server's alerts, for [`Alerts`] to compare.

use std::rc::Rc;
use std::time::Duration;

use macula::Node;
use macula::diagnostics::{HealthCheck, Verdict};
use macula::sites::SiteStatus;
use tokio::time::sleep;

use super::alerts::{Alerts, Observation, Problem, Uplink};
use super::host::{Host, Impairment};
use super::revision::HARMFUL_ALPN;
use super::traffic::Violation;
use super::world::World;
use crate::sessions::history::now;

/// Interval between observations. It is shorter than any restart.
const INTERVAL: Duration = Duration::from_millis(200);

/// Number of observations that share one reading of the statuses, and one evaluation of a node's health.
const STATUSES_EVERY: u32 = 5;
const HEALTH_EVERY: u32 = 10;

/// Checks the alerts at all times. Never returns.
pub(super) async fn observe(world: Rc<World>) {
    let mut alerts = Alerts::default();
    let mut server = observe_server(&world, &[], &[]);
    let mut sites: Vec<Observation> = Vec::new();
    let mut checks: Vec<Vec<HealthCheck>> = Vec::new();
    let mut statuses = Vec::new();
    for round in 0..u32::MAX {
        sleep(INTERVAL).await;
        let previous = statuses.clone();
        match world.server.node() {
            Some(node) if round % STATUSES_EVERY == 0 => statuses = node.operator().site_statuses(),
            Some(_) => {}
            None => statuses.clear(),
        }
        let boards = world.boards();
        checks.resize(boards.len() + 1, Vec::new());
        // A status may follow its problem at once.
        if round % HEALTH_EVERY == 0 || statuses != previous {
            for (host, checks) in boards.iter().chain([&world.server]).zip(&mut checks) {
                update_checks(&world, host, checks).await;
            }
        }
        let next: Vec<_> = boards
            .iter()
            .zip(&checks)
            .map(|(it, checks)| observe_site(&world, it, checks, &statuses))
            .collect();
        let next_server = observe_server(&world, &checks[boards.len()], &statuses);
        for (before, after) in sites.iter().zip(&next).chain([(&server, &next_server)]) {
            note_change(&world, before, after);
        }
        sites = next;
        server = next_server;
        if let Err(Violation { kind, text }) = alerts.observe(now(), &server, &sites) {
            world.fail(kind, &text);
        }
        world.has_pending_alert.set(alerts.is_pending(&server, &sites));
    }
}

/// Waits until the statuses agree with the problems, or one is overdue.
pub(super) async fn end_of_alerts(world: &World) {
    while world.has_pending_alert.get() {
        sleep(INTERVAL).await;
    }
}

fn observe_server(world: &World, checks: &[HealthCheck], statuses: &[(String, SiteStatus)]) -> Observation {
    let name = world.server.name.clone();
    let mut problems = recorded_problems(checks);
    problems.extend(world.boards().iter().any(|board| board.has_clone.get()).then_some(Problem::Clone));
    Observation {
        uplink: if world.server.node().is_some() { Uplink::Working } else { Uplink::Down },
        problems,
        status: statuses.iter().find(|(it, _)| *it == name).map(|(_, status)| *status),
        name,
    }
}

fn observe_site(
    world: &World,
    board: &Host,
    checks: &[HealthCheck],
    statuses: &[(String, SiteStatus)],
) -> Observation {
    let name = world.name_of(board.site);
    let enrolled = world.server.node().map(|it| it.operator().mesh().boards_named(&name)).unwrap_or_default();
    let has_second_board = board.id().is_some_and(|own| enrolled.iter().any(|id| *id != own));
    let mut problems = recorded_problems(checks);
    problems.extend(board.has_full_disk.get().then_some(Problem::FullDisk));
    problems.extend(board.has_clone.get().then_some(Problem::Clone));
    // The server may know several earlier boards before the newest one has started.
    problems.extend((has_second_board || enrolled.len() > 1).then_some(Problem::SecondBoard));
    // The devices may still use a board that the server has retired.
    let is_retired =
        world.server.node().zip(board.id()).is_some_and(|(it, id)| it.operator().mesh().is_retired(&id));
    let uplink = match (board.node(), board.impairment()) {
        _ if board.has_clone.get() || is_retired => Uplink::Uncertain,
        (None, _) | (_, Some(Impairment::Cut)) if !has_second_board => Uplink::Down,
        (Some(node), None) if can_connect(&node) => Uplink::Working,
        _ => Uplink::Uncertain,
    };
    let of_site = statuses.iter().filter(|(it, _)| world.site_named(it) == Some(board.site));
    Observation { name, uplink, problems, status: of_site.map(|(_, status)| *status).max() }
}

/// Returns whether a board has enrolled, and has no setting that cuts it off.
fn can_connect(node: &Node) -> bool {
    let operator = node.operator();
    let alpn = operator.get_config("quic.alpn").expect("the key exists").value.to_string();
    operator.mesh().scope_of(&node.node_id()).is_some() && !alpn.contains(HARMFUL_ALPN)
}

/// Replaces `failed` with the checks that warn or fail at `host`.
async fn update_checks(world: &World, host: &Host, failed: &mut Vec<HealthCheck>) {
    let report = host.run(|node, _| async move { node.operator().health_report().await }).await;
    let checks = report.into_iter().flat_map(|it| it.checks).filter(|check| check.verdict != Verdict::Ok);
    let earlier = std::mem::replace(failed, checks.collect());
    for check in failed.iter().filter(|check| earlier.iter().all(|it| it.name != check.name)) {
        world.note(&format!("{} fails the check `{}`: {}", host.name, check.name, check.message));
    }
}

/// Returns the problems that outlast their faults, because a node keeps a record of them. No other check counts as one.
fn recorded_problems(checks: &[HealthCheck]) -> Vec<Problem> {
    let problem = |check: &HealthCheck| match check.name {
        "config" if check.message.contains("was rolled back") => Some(Problem::Rollback),
        "durable" if check.mend.as_ref()?.contains("durable losses") => Some(Problem::Losses),
        _ => None,
    };
    checks.iter().filter_map(problem).collect()
}

fn note_change(world: &World, before: &Observation, after: &Observation) {
    if let Some(status) = after.status.filter(|_| after.status != before.status) {
        world.note(&format!("the topic of {} says {}: {:?}", after.name, status.as_str(), after.problems));
        if status != SiteStatus::Healthy {
            world.count(&format!("alerts that say `{}`", status.as_str()), 1);
        }
    }
}
