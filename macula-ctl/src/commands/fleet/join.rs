//! `fleet join`: makes a site of a board that has been a broker on its own.
//!
//! The configuration is replaced before the node leaves its mesh, so an interrupted command never leaves an open node,
//! and can be repeated. The node itself moves the retained values into its scope.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use macula::config::fleet::{KEEP_LISTENERS_KEY, is_listener, portable_line};
use macula::config::{Anonymous, Config, Entry, Origin, RawConfig, Value, saved};
use macula::data_dir::{BaseDirs, DataDir, file};
use macula_console::api::{Health, Log, StateObject};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cli::{FleetJoin, Global, ImportMosquitto};
use crate::client::Client;
use crate::commands::import;
use crate::commands::start::misconfigured;
use crate::error::{CliError, Kind};
use crate::signals::Signals;
use crate::sys::signal::SignalKind;
use crate::{output, service, sys};

const HEADER: &str = "# The fleet's site.toml, combined with this board's own settings. Its ticket is a secret.\n\
                      # A line that begins with `#!` and a release takes effect from that release on.\n\n";

const USERS_KEY: &str = "gateway.users_file";
const UNKNOWN_USERS_KEY: &str = "gateway.ignore_unknown_users";

const RULES_LOST: &str = "its access rules give way to the fleet's policy, which may allow its users more: add them to \
                          the server's policy.toml";
const BRIDGES_LOST: &str =
    "its bridges and links carry nothing until their local topics in links.toml begin with `sites/NAME/`";
const LISTENERS_LOST: &str = "some of its listeners, or their plugins and restrictions, have no equivalent, so their clients \
                              are refused: `macula_ctl import mosquitto FILE --to DIRECTORY` shows why";
const LOGS_LOST: &str = "its logs are set aside, because a fleet keeps logs and the history at its servers";
const STATE_LOST: &str =
    "its shared objects cannot be used until the server's policy.toml allows them to the site";

/// Maximum time for which the command waits for the service to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const JOIN_INTERVAL: Duration = Duration::from_millis(500);

/// The node that is to become a site.
struct Board {
    /// Its configuration without the saved values.
    config: Config,
    /// Its configuration with them.
    effective: Config,
    data_dir: PathBuf,
}

pub(super) async fn join(global: &Global, args: &FleetJoin) -> Result<(), CliError> {
    if global.site.is_some() {
        return Err(CliError::usage(
            "`--site` selects a node that is in the fleet",
            "run the command on the board",
        ));
    }
    let site = RawConfig::new().file(&args.site_file).build().map_err(|errors| misconfigured(&errors))?;
    if site.bootstrap.ticket.is_none() || !site.scope.enabled {
        let message = format!("{} is not the configuration of a fleet's boards", args.site_file.display());
        return Err(CliError::usage(message, "`macula_ctl fleet image` prints one at the server"));
    }
    let board = Board::read(&args.config)?;
    board.check_role()?;
    let import = args.mosquitto.as_deref().map(|file| import_args(args, file, &board)).transpose()?;
    let mut losses = board.losses(&site);
    let is_service = service::uses(&args.config);
    if is_service && !is_prepared(&args.config) {
        losses.extend(has_logs().await.then_some(LOGS_LOST));
        losses.extend(has_shared_objects().await.then_some(STATE_LOST));
    }
    if let Some(extras) = import.as_ref().map(import::preview).transpose()? {
        losses.extend(extras.has_rules.then_some(RULES_LOST));
        losses.extend(extras.has_bridges.then_some(BRIDGES_LOST));
        losses.extend(extras.omits_listeners.then_some(LISTENERS_LOST));
    }
    if !losses.is_empty() && !args.force {
        let message =
            format!("nothing was changed, because of these effects on the board:\n  {}", losses.join("\n  "));
        let hint = "prepare for them as in docs/how-to/bring-in-a-broker.md and add `--force`";
        return Err(CliError::Local { kind: Kind::InUse, message, hint: Some(hint.into()) });
    }

    // The terminal may be that of an SSH session through the service, which ends now.
    let _hangups = Signals::of([SignalKind::hangup()])?;
    if is_service {
        service::control("stop")?;
    }
    let converted = convert(&args.config, &site, import.as_ref()).await;
    let started = if is_service { service::control("start") } else { Ok(()) };
    let overridden = converted?;
    started?;

    let mut lines = vec![format!("wrote {}", args.config.display())];
    if board.has("mesh.former") {
        let former = board.data_dir.join("mesh.former");
        lines.push(format!("any logs and keys of the board's own mesh remain in {}", former.display()));
    }
    lines.extend(losses.iter().map(|loss| format!("warning: {loss}")));
    if !overridden.is_empty() {
        lines.push(
            "the fleet file overrides these settings, unless you repeat them under its [site.NAME]:".into(),
        );
        lines.extend(overridden.iter().map(|line| format!("  {line}")));
    }
    if Board::read(&args.config)?.effective.fleet.keep_listeners {
        lines.push(format!(
            "the board keeps its listeners, unless the fleet file sets {KEEP_LISTENERS_KEY} = false"
        ));
    }
    let obstacle = if is_service { obstacle().await } else { None };
    lines.push(
        match &obstacle {
            Some(_) => "the board serves its devices, and keeps trying to join",
            None if is_service => "the board is joining the fleet",
            None => "start the node to join the fleet",
        }
        .into(),
    );
    if import.is_some() {
        lines.push(
            "  next: `sudo systemctl disable --now mosquitto`, whose ports the node then takes over".into(),
        );
    }
    let document =
        json!({ "config": args.config.display().to_string(), "warnings": losses, "overridden": overridden });
    output::done(&document, &lines.join("\n"))?;
    obstacle.map_or(Ok(()), Err)
}

/// Waits briefly for the service to join. If it does not, returns its reason and advice.
async fn obstacle() -> Option<CliError> {
    let client = Client::new(service::SOCKET.into());
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut message = "the service does not answer".to_owned();
    let mut advice = "`journalctl -u macula -e` shows its log".to_owned();
    while Instant::now() < deadline {
        sleep(JOIN_INTERVAL).await;
        // The node restarts once it has its certificate.
        let Ok(health) = client.get::<Health>("/v1/health").await else { continue };
        let check = health.checks.into_iter().find(|check| check.name == "mesh")?;
        message = check.message;
        advice = check.mend?;
    }
    Some(CliError::Local { kind: Kind::Unreachable, message, hint: Some(advice) })
}

/// Returns whether the service is running, and has a log.
async fn has_logs() -> bool {
    let logs = Client::new(service::SOCKET.into()).get::<Vec<Log>>("/v1/logs").await;
    logs.is_ok_and(|logs| !logs.is_empty())
}

/// Returns whether the service is running, and has shared state other than retained values.
async fn has_shared_objects() -> bool {
    let Ok(mut objects) = Client::new(service::SOCKET.into()).lines("/v1/state?prefix=").await else {
        return false;
    };
    matches!(objects.next::<StateObject>().await, Ok(Some(_)))
}

fn import_args(args: &FleetJoin, file: &Path, board: &Board) -> Result<ImportMosquitto, CliError> {
    let Some(directory) = args.config.parent().filter(|_| args.config.ends_with("macula.toml")) else {
        return Err(CliError::usage(
            "an import writes a file called macula.toml",
            "pass such a file to `--config`",
        ));
    };
    if !args.force && is_prepared(&args.config) {
        let hint = "omit `--mosquitto` to keep its users and values, or add `--force` to import them again";
        return Err(CliError::usage("this board has been prepared for a fleet already", hint));
    }
    Ok(ImportMosquitto {
        file: file.into(),
        to: Path::new(".").join(directory),
        // The import asks before it replaces the files of a node that serves clients.
        force: args.force || board.effective.gateway.all_listeners().is_empty() && !board.has("users"),
        map_path: Vec::new(),
        retained: true,
        broker: args.broker.clone(),
        user: args.user.clone(),
        retained_prefix: Vec::new(),
    })
}

/// Changes the files of the stopped node. Returns the board's settings that the fleet file will override.
async fn convert(
    config_file: &Path,
    site: &Config,
    import: Option<&ImportMosquitto>,
) -> Result<Vec<String>, CliError> {
    if let Some(import) = import {
        output::say(&import::mosquitto(import).await?.summary());
    }
    let board = Board::read(config_file)?;
    file::create_adopted(&board.data_dir).map_err(CliError::io(board.data_dir.display()))?;
    let data = DataDir::open(&board.data_dir)
        .map_err(|error| CliError::start(error.to_string(), Some("stop the node first".into()), true))?;
    file::adopt(&board.data_dir.join("lock"));

    let mut text = HEADER.to_owned();
    let mut overridden = Vec::new();
    let mut stale_keys = Vec::new();
    // A broker whose listeners were all omitted must not get the fleet's, which may be reachable from more networks.
    let has_listeners = import.is_some() || board.has_own_listeners();
    for ((own, effective), fleet) in
        board.config.entries().into_iter().zip(board.effective.entries()).zip(site.entries())
    {
        let key = own.key.name;
        if has_listeners && key == KEEP_LISTENERS_KEY {
            continue;
        }
        if has_listeners && is_listener(key) {
            if effective.origin != Origin::Default && effective.value != Value::Unset {
                text += &portable_line(key, &effective.value.to_string());
            }
            stale_keys.extend((effective.origin == Origin::Saved).then(|| key.to_owned()));
            continue;
        }
        let is_own = key == "node.data_dir"
            || key.starts_with("gateway.") && effective.origin != Origin::Default
            || !is_in_file(&fleet) && !is_obsolete(&effective, &board.effective);
        if is_own && is_in_file(&fleet) && key != "node.data_dir" && effective.value != fleet.value {
            let value =
                if effective.value == Value::Unset { "\"\"".into() } else { effective.value.to_string() };
            overridden.push(format!("{key} = {value}"));
        }
        if !is_own && effective.origin == Origin::Saved {
            stale_keys.push(key.to_owned());
        }
        let mut entry = if is_own { own } else { fleet };
        if key == USERS_KEY && is_own && effective.origin != Origin::Saved && service::uses(config_file) {
            entry.value = board.move_users()?.unwrap_or(entry.value);
        }
        if is_in_file(&entry) && entry.value != Value::Unset {
            text += &portable_line(key, &entry.value.to_string());
        }
    }
    // The fleet's listeners could collide with the board's, or admit the clients that those refuse.
    if has_listeners {
        text += &portable_line(KEEP_LISTENERS_KEY, "true");
    }
    // Devices often send a default user name, which would start to count once the fleet adds its users.
    if has_listeners && board.ignores_credentials() && !text.contains(UNKNOWN_USERS_KEY) {
        text += &portable_line(UNKNOWN_USERS_KEY, "true");
    }
    RawConfig::new().text(config_file, &text).build().map_err(|errors| misconfigured(&errors))?;
    let failed = |error| CliError::io(config_file.display())(error);
    let former = config_file.with_extension("toml.former");
    if !former.exists() {
        file::create(&former, &fs::read(config_file).map_err(failed)?).map_err(failed)?;
    }
    sys::file::hide_from_others(config_file).map_err(failed)?;
    sys::file::share_with_group_of(&board.data_dir, config_file).map_err(failed)?;
    file::replace(config_file, text.as_bytes()).map_err(failed)?;
    data.leave_mesh().map_err(CliError::io(board.data_dir.display()))?;
    drop(data);
    if !stale_keys.is_empty() {
        saved::unset(&board.config, &stale_keys)
            .map_err(|error| CliError::new(Kind::Other, error.to_string()))?;
    }
    Ok(overridden)
}

/// Returns whether this command has written `config_file`.
fn is_prepared(config_file: &Path) -> bool {
    fs::read_to_string(config_file).is_ok_and(|text| text.starts_with(HEADER))
}

fn is_in_file(entry: &Entry) -> bool {
    matches!(entry.origin, Origin::File { .. })
}

/// Returns whether a setting of the board only suits its life outside the fleet.
fn is_obsolete(entry: &Entry, config: &Config) -> bool {
    let key = entry.key.name;
    matches!(key, "node.id" | "scope.name")
        || key.starts_with("bootstrap.")
        || key == "node.address" && config.node.address.ip().is_loopback()
}

impl Board {
    fn read(config_file: &Path) -> Result<Self, CliError> {
        let config =
            RawConfig::new().env().file(config_file).build().map_err(|errors| misconfigured(&errors))?;
        let data_dir = BaseDirs::from_environment()
            .data_dir(&config)
            .map_err(|error| CliError::start(error.to_string(), None, false))?;
        Ok(Self { effective: saved::preview(&config), config, data_dir })
    }

    /// Returns whether the board has listeners that are not those of an earlier `site.toml`.
    fn has_own_listeners(&self) -> bool {
        let config = &self.effective;
        let is_from_image = config.bootstrap.enrol_in_background;
        config.fleet.keep_listeners || !config.gateway.all_listeners().is_empty() && !is_from_image
    }

    fn has(&self, entry: &str) -> bool {
        self.data_dir.join(entry).exists()
    }

    /// Returns whether the gateway admits anonymous clients, and has no users.
    fn ignores_credentials(&self) -> bool {
        let gateway = &self.effective.gateway;
        gateway.anonymous != Anonymous::Never && gateway.users_file.is_none() && !self.has("users")
    }

    /// Fails if the node cannot become a site, or is part of a fleet already.
    fn check_role(&self) -> Result<(), CliError> {
        if self.has("fleet.json") {
            return Err(CliError::usage(
                "this node is the server of a fleet",
                "run the command on the board",
            ));
        }
        if self.has("mesh/ticket") && self.effective.scope.enabled {
            let hint = "to move it to another fleet, stop it and run `macula_ctl fleet reset` first";
            return Err(CliError::usage("this node is a site already", hint));
        }
        if self.effective.quic.cert_file.is_some() {
            let hint = "remove `quic.cert_file`, `quic.ca_file` and `quic.crl_file` from its configuration";
            return Err(CliError::usage("this node has a certificate of another authority", hint));
        }
        Ok(())
    }

    /// Describes what would stop working in the fleet of `site`.
    fn losses(&self, site: &Config) -> Vec<&'static str> {
        let config = &self.effective;
        let all = [
            (config.security.policy_file.is_some() || self.has("policy.deployed"), RULES_LOST),
            (config.gateway.links_file.is_some() || self.has("links.toml"), BRIDGES_LOST),
            (self.has("mesh/ticket") || self.has("peers.json"), "it leaves the other members of its mesh"),
            (
                config.node.realms.first() != site.node.realms.first(),
                "its retained values stay behind, because the fleet has another realm",
            ),
        ];
        all.into_iter().filter_map(|(applies, loss)| applies.then_some(loss)).collect()
    }

    /// Copies the users file into the data directory, where the service can add the fleet's users. Returns its new path.
    fn move_users(&self) -> Result<Option<Value>, CliError> {
        let Some(path) =
            self.config.gateway.users_file.as_deref().filter(|it| !it.starts_with(&self.data_dir))
        else {
            return Ok(None);
        };
        let users = fs::read(path).map_err(CliError::io(path.display()))?;
        let moved = self.data_dir.join(if self.has("users") { "users.imported" } else { "users" });
        file::replace(&moved, &users).map_err(CliError::io(moved.display()))?;
        Ok(Some(Value::Text(moved.display().to_string())))
    }
}
