//! The systemd service of the Debian package.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, absolute};
use std::process::Command;
use std::time::Duration;

use macula::Config;
use tokio::time::{Instant, sleep};

use crate::error::{CliError, Kind};

/// The service's configuration file.
pub(crate) const CONFIG_FILE: &str = "/etc/macula/macula.toml";

/// The service's admin socket.
pub(crate) const SOCKET: &str = "/run/macula/node.sock";

const UNIT_FILE: &str = "/usr/lib/systemd/system/macula.service";

/// A directory that exists while systemd manages the machine.
const SYSTEMD_DIR: &str = "/run/systemd/system";

/// A directory that exists while the service runs.
const RUNTIME_DIR: &str = "/run/macula";

/// The directory in which the package has `docs`.
const MANUAL_DIR: &str = "/usr/share/doc/macula";

/// Maximum time for which the service waits for the machine to get an address.
const ADDRESS_TIMEOUT: Duration = Duration::from_mins(2);
const ADDRESS_INTERVAL: Duration = Duration::from_millis(500);

fn is_installed() -> bool {
    Path::new(UNIT_FILE).exists() && Path::new(SYSTEMD_DIR).exists()
}

/// Returns whether the service is installed, and `config_file` is its configuration.
pub(crate) fn uses(config_file: &Path) -> bool {
    is_installed() && absolute(config_file).is_ok_and(|file| file == Path::new(CONFIG_FILE))
}

/// Returns the advice for a command that has found no node. `otherwise` is that for a machine without the service.
pub(crate) fn start_advice(otherwise: &'static str) -> &'static str {
    if !is_installed() {
        otherwise
    } else if Path::new(RUNTIME_DIR).read_dir().is_err_and(|it| it.kind() == ErrorKind::PermissionDenied) {
        "this machine's node is the service `macula`: run the command with `sudo`"
    } else {
        "this machine's node is the service `macula`: `sudo journalctl -u macula -e` shows why it has stopped, and \
         `sudo systemctl start macula` starts it"
    }
}

/// Replaces the paths of the manual's pages in `text` with those of the package, if that is installed.
pub(crate) fn with_installed_manual(text: &str) -> String {
    if !text.contains("docs/") || !Path::new(MANUAL_DIR).join("docs").is_dir() {
        return text.into();
    }
    let locate = |word: &str| match word.starts_with("docs/") && word.contains(".md") {
        true => format!("{MANUAL_DIR}/{word}"),
        false => word.into(),
    };
    text.split(' ').map(locate).collect::<Vec<_>>().join(" ")
}

/// Runs `systemctl` with a `verb` such as `stop` on the service.
pub(crate) fn control(verb: &str) -> Result<(), CliError> {
    // A session of its own protects it from a terminal that hangs up.
    let mut systemctl = Command::new("setsid");
    let status =
        systemctl.args(["--wait", "systemctl", verb, "macula"]).status().map_err(CliError::io("setsid"))?;
    if status.success() {
        return Ok(());
    }
    Err(CliError::Local {
        kind: Kind::Other,
        message: format!("`systemctl {verb} macula` failed"),
        hint: Some("run the command with `sudo`; `journalctl -u macula -e` shows the service's log".into()),
    })
}

/// Waits until the machine has the addresses without which `config` cannot start.
///
/// The service starts before the network is up, and a start that fails would leave out a saved address.
pub(crate) async fn await_addresses(config: &Config) {
    let mut addresses = vec![config.node.address];
    if !config.supervision.partial_start {
        addresses.extend(config.gateway.all_listeners().iter().map(|listener| listener.addr));
        addresses.extend(config.admin.http);
    }
    let deadline = Instant::now() + ADDRESS_TIMEOUT;
    for address in addresses.into_iter().filter(|address| is_missing(*address)) {
        tracing::warn!(address = %address.ip(), "waiting until this machine has a configured address");
        while is_missing(address) && Instant::now() < deadline {
            sleep(ADDRESS_INTERVAL).await;
        }
    }
}

fn is_missing(mut address: SocketAddr) -> bool {
    address.set_port(0);
    !address.ip().is_unspecified()
        && !address.ip().is_loopback()
        && UdpSocket::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}
