//! Takes a scoped site back to a recent release and upgrades it again, while messages flow within it and across its
//! uplink. The server runs the current source.

mod flow;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use macula_testkit::blocking::retry;

use self::flow::{Endpoint, Flow, LOGIN};
use super::upgrade::{add_listener, tempdir};
use crate::command::output;
use crate::mesh::{NodeProcess, Settings};

/// Time limit for the site to recover after each change.
const BOUND: Duration = Duration::from_secs(60);

const SITE: Settings =
    &[("MACULA_SCOPE_ENABLED", "true"), ("MACULA_SCOPE_EXPORT", "up/#"), ("MACULA_SCOPE_IMPORT", "down/#")];

/// The state of the upgrade when the site goes back.
#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The node has begun its trial by itself.
    Trial,
    /// The trial is over, but the operator holds the upgrade.
    Held,
    /// The node has used its new formats, and the operator restarts it under a hold before going back.
    Confirmed,
}

/// One upgrade and its rollback.
#[derive(Clone, Copy, Debug)]
struct Round {
    stage: Stage,
    /// Whether both releases end with SIGKILL.
    is_killed: bool,
    /// Whether the server is down during the rollback, so that the previous release inherits a backlog.
    is_cut_off: bool,
}

const ROUNDS: [Round; 4] = [
    Round { stage: Stage::Trial, is_killed: true, is_cut_off: false },
    Round { stage: Stage::Held, is_killed: true, is_cut_off: true },
    Round { stage: Stage::Held, is_killed: false, is_cut_off: false },
    Round { stage: Stage::Confirmed, is_killed: false, is_cut_off: true },
];

struct Deployment {
    server: NodeProcess,
    site: NodeProcess,
    local: Flow,
    exported: Flow,
    imported: Flow,
}

pub(super) fn run(released: &Path, current: &Path) -> Result<(), String> {
    let home = tempdir()?;
    run_in(&home, released, current).map_err(|problem| format!("{problem}\n  logs: {}", home.display()))?;
    // Leftover logs are harmless.
    let _ = fs::remove_dir_all(&home);
    Ok(())
}

fn run_in(home: &Path, released: &Path, current: &Path) -> Result<(), String> {
    let mut deployment = Deployment::start(home, released, current)?;
    for round in ROUNDS {
        let outcome = deployment.upgrade_and_roll_back(round, released, current);
        let messages = outcome.map_err(|problem| format!("{round:?}: {problem}"))?;
        println!("rollback, {round:?}: {messages} messages acknowledged, all delivered");
    }
    deployment.wait_for_traffic()?;
    deployment.replace_site(current, false)?;
    let messages = deployment.check().map_err(|problem| format!("last upgrade: {problem}"))?;
    if !ctl(&deployment.site, "config get fleet.offline_after")?.contains("7m") {
        return Err("a saved value that the previous release does not know was lost".into());
    }
    println!("upgrade after the rollbacks: {messages} messages acknowledged, all delivered");
    Ok(())
}

impl Deployment {
    fn start(home: &Path, released: &Path, current: &Path) -> Result<Self, String> {
        let mut server = NodeProcess::new(current, home, "server".into(), &[]);
        let mut site = NodeProcess::new(released, home, "van".into(), SITE);
        let server_mqtt = add_listener(&mut server, "MACULA_GATEWAY_MQTT");
        let site_mqtt = add_listener(&mut site, "MACULA_GATEWAY_MQTT");
        server.start(None)?;
        ctl(&server, "mesh create fleet")?;
        site.start(Some(ctl(&server, "invite --scope van")?.trim()))?;
        add_user(&server, home)?;
        add_user(&site, home)?;
        let at_site = |topic: &str| Endpoint { gateway: site_mqtt.clone(), topic: topic.into() };
        let at_server =
            |topic: &str| Endpoint { gateway: server_mqtt.clone(), topic: format!("sites/van/{topic}") };
        Ok(Self {
            local: Flow::start(at_site("local"), at_site("local"))?,
            exported: Flow::start(at_site("up"), at_server("up"))?,
            imported: Flow::start(at_server("down"), at_site("down"))?,
            server,
            site,
        })
    }

    /// Returns the number of messages that were checked.
    fn upgrade_and_roll_back(
        &mut self,
        round: Round,
        released: &Path,
        current: &Path,
    ) -> Result<usize, String> {
        self.wait_for_traffic()?;
        self.prepare(round.stage)?;
        self.replace_site(current, round.is_killed)?;
        ctl(&self.site, "config set fleet.offline_after 7m --save")?;
        self.wait_until_reachable()?;
        self.wait_for_traffic()?;
        if round.is_cut_off {
            self.server.stop()?;
            self.exported.wait_for_traffic()?;
        }
        if matches!(round.stage, Stage::Confirmed) {
            self.prepare(Stage::Held)?;
            self.replace_site(current, true)?;
        }
        self.replace_site(released, round.is_killed)?;
        if round.is_cut_off {
            self.exported.wait_for_traffic()?;
            self.local.check_retained()?;
            self.server.start(None)?;
        }
        // This rewrites the file of saved values.
        ctl(&self.site, "config set rpc.default_timeout 9s --save")?;
        self.check()
    }

    /// Sets the files that decide whether the next upgrade counts as confirmed.
    fn prepare(&self, stage: Stage) -> Result<(), String> {
        let [trial, hold] = ["upgrade.trial", "upgrade.hold"].map(|name| self.site.data_dir().join(name));
        let failed = |error| format!("cannot enter the stage {stage:?}: {error}");
        [&trial, &hold]
            .into_iter()
            .filter(|file| file.exists())
            .try_for_each(fs::remove_file)
            .map_err(failed)?;
        match stage {
            Stage::Held => fs::write(hold, "").map_err(failed),
            Stage::Trial | Stage::Confirmed => Ok(()),
        }
    }

    fn replace_site(&mut self, binary: &Path, is_killed: bool) -> Result<(), String> {
        if is_killed {
            self.site.kill()?;
        } else {
            self.site.stop()?;
        }
        binary.clone_into(&mut self.site.binary);
        self.site.start(None)
    }

    const fn flows(&self) -> [&Flow; 3] {
        [&self.local, &self.exported, &self.imported]
    }

    fn wait_for_traffic(&self) -> Result<(), String> {
        self.flows().into_iter().try_for_each(Flow::wait_for_traffic)
    }

    fn wait_until_reachable(&self) -> Result<(), String> {
        retry(BOUND, || ctl(&self.server, "--site van health --ready")).map(drop)
    }

    /// Checks that the site is reachable, and that nothing is missing. Returns the number of messages since the last check.
    fn check(&self) -> Result<usize, String> {
        self.wait_until_reachable()?;
        self.wait_for_traffic()?;
        self.flows().into_iter().try_for_each(Flow::check_retained)?;
        let messages = self.flows().into_iter().map(Flow::check_session).sum::<Result<usize, _>>()?;
        for node in [&self.server, &self.site] {
            let losses = ctl(node, "durable losses")?;
            if !losses.is_empty() {
                return Err(format!("{} reports losses:\n{losses}", node.name));
            }
        }
        Ok(messages)
    }
}

fn add_user(node: &NodeProcess, home: &Path) -> Result<(), String> {
    let (user, password) = LOGIN;
    let path = home.join("password");
    let file = fs::write(&path, password).and_then(|()| fs::File::open(&path));
    let mut command = ctl_command(node, &format!("user add {user}"));
    command.stdin(file.map_err(|error| format!("{}: {error}", path.display()))?);
    output(command).map(drop)
}

/// Runs a command with the node's own program, and returns its output.
fn ctl(node: &NodeProcess, line: &str) -> Result<String, String> {
    output(ctl_command(node, line))
}

fn ctl_command(node: &NodeProcess, line: &str) -> Command {
    let mut command = Command::new(&node.binary);
    command.arg("--node").arg(node.admin().socket()).args(line.split(' '));
    command
}
