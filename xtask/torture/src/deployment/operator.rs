//! The steps that an operator takes, as in the guide.

use std::time::Duration;

use macula::NodeId;
use macula::mesh::Invite;
use tokio::time::sleep;

use super::bugs::PlantedBug;
use super::history::{CLOUD, Condition, HostIndex, ReportedLoss, SERVER, scope_name};
use super::{POLL_INTERVAL, World, archive};

/// The guide's policy, with rights for a site's own topics and subscribers.
const POLICY: &str = r##"
[role.authority]
admin = "operator"
publish = ["#"]
subscribe = ["#"]
durable = ["#"]
call = ["#"]
register = ["#"]
state = ["#"]
log = ["#"]

[all_nodes]
publish = ["sites/{scope}/#"]
subscribe = ["sites/{scope}/#"]
durable = ["sites/{scope}/#"]
register = ["sites/{scope}/#"]

[all_users]
publish = ["meter/#", "home/#"]
subscribe = ["command/#", "meter/#", "home/#"]

[user.backend]
publish = ["sites/+/command/#"]
subscribe = ["sites/#"]
durable = ["sites/+/meter/#"]
"##;

const TICKET_LIFETIME: Duration = Duration::from_secs(86_400);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn create_mesh(world: &World) {
    let server = &world.hosts[SERVER];
    server.start(world, None).await.expect("the server should start");
    let creation = server.run(|node| async move {
        node.operator().mesh().create("fleet", Vec::new()).await.expect("the mesh should be created");
        node.operator().deploy_policy(POLICY, false).await.expect("the policy should be deployed");
    });
    creation.await.expect("the server is running");
    archive::start_capture(world).await;
}

/// Starts a new node with a ticket, as often as it takes, and waits until it has the policy.
pub(super) async fn enrol(world: &World, index: HostIndex) {
    let host = &world.hosts[index];
    let invite = match host.place.site {
        CLOUD => Invite::new().authority(),
        _ if world.has_bug(PlantedBug::WrongScope) && host.id().is_some() => {
            Invite::new().scope(scope_name(1))
        }
        site => Invite::new().scope(scope_name(site)),
    };
    loop {
        let invite = invite.clone().expires(TICKET_LIFETIME);
        if let Some(Ok(ticket)) = world.hosts[SERVER].run(|node| node.operator().mesh().invite(invite)).await
            && host.start(world, Some(&ticket.to_string())).await.is_ok()
        {
            break;
        }
        sleep(RETRY_INTERVAL).await;
    }
    let has_policy = || host.run(|node| async move { node.operator().policy().policy.is_some() });
    while has_policy().await == Some(false) && !world.has_bug(PlantedBug::SkipPolicy) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Retires a node once the server can. A restored server may never have heard of it.
pub(super) async fn retire(world: &World, id: NodeId) {
    loop {
        match world.hosts[SERVER].run(move |node| node.operator().retire_site(id, true)).await {
            Some(Ok(_) | Err(macula::Error::Mesh(macula::mesh::MeshError::NoSite(_)))) => break,
            Some(Err(error)) => world.note(format_args!("cannot retire {}: {error}", id.short())),
            None => {}
        }
        sleep(RETRY_INTERVAL).await;
    }
    world.note(format_args!("{} is retired", id.short()));
}

/// Runs `resume` on the servers, which after a restore wait for all the members in their backup.
pub(super) async fn resume_if_members_are_gone(world: &World) {
    if world.history.borrow().disturbances.iter().any(|it| it.condition == Condition::Destroyed) {
        for host in world.hosts.iter().filter(|host| host.place.site == CLOUD) {
            host.run(|node| async move { node.operator().resume_after_restore().await }).await;
        }
    }
}

/// Runs `resume --trust-clock` on a server whose backup a wrong clock has dated.
pub(super) async fn resume_if_backup_is_misdated(world: &World) {
    if world.history.borrow().misdated_restore(SERVER).is_some() {
        let resuming = world.hosts[SERVER].run(|node| async move {
            node.operator().resume_after_restore().await?;
            node.operator().trust_clock_after_restore().await
        });
        resuming.await;
    }
}

pub(super) async fn read_losses(world: &World) {
    let mut losses = Vec::new();
    for host in 0..world.hosts.len() {
        losses.extend(reported_losses(world, host).await);
    }
    world.history.borrow_mut().losses = losses;
}

/// Returns a node's list of losses, or nothing unless `health` points to it.
pub(super) async fn reported_losses(world: &World, reporter: HostIndex) -> Vec<ReportedLoss> {
    let reading = world.hosts[reporter].run(|node| async move {
        let losses = node.operator().losses();
        if losses.is_empty() {
            return losses;
        }
        let checks = node.operator().health_report().await.checks;
        let is_reported = checks.iter().flat_map(|it| &it.mend).any(|it| it.contains("durable losses"));
        if is_reported { losses } else { Vec::new() }
    });
    let losses = reading.await.filter(|_| !world.has_bug(PlantedBug::HideLosses)).unwrap_or_default();
    let convert = |loss: macula::pubsub::durable::Loss| {
        world.note(format_args!("{} lists {loss:?}", world.hosts[reporter].place));
        let owner = world.hosts.iter().position(|host| host.ids.borrow().contains(&loss.owner))?;
        Some(ReportedLoss { reporter, owner, name: loss.name, messages: loss.messages as usize })
    };
    losses.into_iter().filter_map(convert).collect()
}

pub(super) async fn print_health(world: &World) {
    for host in &world.hosts {
        let reading = host
            .run(|node| async move { (node.operator().health_report().await, node.operator().backlogs()) });
        let Some((health, backlogs)) = reading.await else { continue };
        for check in health.checks.iter().filter(|it| it.mend.is_some()) {
            world.note(format_args!("{} warns of `{}`: {}", host.place, check.name, check.message));
        }
        for backlog in backlogs.iter().filter(|it| it.messages > 0) {
            world.note(format_args!("{} keeps {backlog:?}", host.place));
        }
    }
}
