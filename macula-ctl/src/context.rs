//! Selects the node for a command: `--node`, then the saved default, then the name `node`. With `--site`, that
//! node forwards the requests.

use std::fs;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf, is_separator};
use std::sync::OnceLock;
use std::time::Duration;

use macula::config::{ConfigError, ConfigErrors, RawConfig, decoded, expanded};
use macula::tasks::TaskSet;
use macula_console::api::Status;
use macula_proto::erase::boxed;

use crate::client::Client;
use crate::commands::ids;
use crate::error::{CliError, Kind};
use crate::socket_discovery::{self, NodeSocket};
use crate::{service, sys};

/// Name of a node that was started without `--name`.
pub(crate) const DEFAULT_NAME: &str = "node";

/// Timeout for a status request, after which a node is listed as not answering.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The value of `--site`.
static SITE: OnceLock<String> = OnceLock::new();

/// Directs all later [`client`]s to another member of the mesh.
pub(crate) fn select_site(name: &str) {
    SITE.get_or_init(|| name.to_owned());
}

/// Returns a client for `choice`, or for the default node, or for the selected site through that node. See
/// [`NodeSelector::read`] for the syntax.
pub(crate) async fn client(choice: Option<&str>) -> Result<Client, CliError> {
    let local = local_client(choice).await?;
    let Some(name) = SITE.get() else { return Ok(local) };
    let site = boxed(ids::resolve(&local, name)).await?;
    Ok(local.at_site(site))
}

async fn local_client(choice: Option<&str>) -> Result<Client, CliError> {
    let saved = match choice {
        Some(_) => None,
        None => saved()?,
    };
    let found = find(choice.or(saved.as_deref()).unwrap_or(DEFAULT_NAME)).await;
    match (found, saved) {
        (Err(CliError::Local { kind: Kind::NoNode, message, hint }), Some(saved)) => Err(CliError::no_node(
            format!("{message} (`{saved}` was saved with `macula_ctl context set`)"),
            format!("{}; `macula_ctl context clear` removes the saved default", hint.unwrap_or_default()),
        )),
        (found, _) => found.map(Client::new),
    }
}

async fn find(choice: &str) -> Result<PathBuf, CliError> {
    match NodeSelector::read(choice)? {
        NodeSelector::Socket(path) => match fs::metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err(CliError::no_node(
                format!("no node is running behind {}", path.display()),
                others().await,
            )),
            _ => Ok(path),
        },
        NodeSelector::Address(address) => by_address(&address).await,
        NodeSelector::Name(name) => match socket_discovery::by_name(&name).await {
            Some(socket) => Ok(socket),
            None => {
                let message = format!("no node `{name}` is running{}", socket_discovery::elsewhere(&name));
                Err(CliError::no_node(message, others().await))
            }
        },
    }
}

/// A parsed argument of `--node` or `context set`.
#[derive(Debug, PartialEq, Eq)]
enum NodeSelector {
    Socket(PathBuf),
    Address(String),
    Name(String),
}

impl NodeSelector {
    /// Parses a socket path (contains a separator), an address (contains a colon) or a name. Surrounding quotes
    /// and whitespace are ignored, since environment files often leave them in `MACULA_NODE`.
    fn read(text: &str) -> Result<Self, CliError> {
        let text = text.trim().trim_matches(['"', '\'']);
        let wrong = |what: String| {
            CliError::usage(
                format!("`{text}` is not a valid node: {what}"),
                "select a node by name (edge-7), address (127.0.0.1:4000) or socket path",
            )
        };
        if text.contains(is_separator) {
            return expanded(text).map(Self::Socket).map_err(wrong);
        }
        if text.contains(':') {
            let address: Result<SocketAddr, _> = text.parse();
            return address.map(|_| Self::Address(text.into())).map_err(|error| wrong(error.to_string()));
        }
        match RawConfig::new().set("node.name", text).build() {
            Ok(_) if !text.is_empty() => Ok(Self::Name(text.into())),
            Ok(_) => Err(wrong("it is empty".into())),
            Err(ConfigErrors(errors)) => Err(wrong(match errors.into_iter().next() {
                Some(ConfigError::Invalid { rule, .. }) => rule,
                other => other.map(|error| error.to_string()).unwrap_or_default(),
            })),
        }
    }
}

/// A node running on this machine.
pub(crate) struct Running {
    /// Value that selects this node with `--node`: its name, or its socket path if another node has the same
    /// name.
    pub(crate) name: String,
    pub(crate) client: Client,
    /// Id of the process listening on the socket.
    pub(crate) pid: u32,
    /// `None` if the node does not answer.
    pub(crate) status: Option<Status>,
}

/// Finds this user's running nodes and queries their status concurrently.
pub(crate) async fn running() -> Result<Vec<Running>, CliError> {
    let mut probes = TaskSet::default();
    for (index, NodeSocket { name, path, .. }) in socket_discovery::sockets()?.into_iter().enumerate() {
        probes.spawn(boxed(async move {
            let client = Client::new(path);
            // A socket without a listener was left behind by a dead process.
            let pid = client.listener().await?;
            let status = tokio::time::timeout(STATUS_TIMEOUT, client.get::<Status>("/v1/status")).await;
            Some((index, Running { name, client, pid, status: status.ok().and_then(Result::ok) }))
        }));
    }
    let mut nodes: Vec<_> = probes.join_all().await.into_iter().flatten().collect();
    macula_proto::sort::by(&mut nodes, |(index, one), (other_index, other)| {
        (&one.name, index).cmp(&(&other.name, other_index))
    });
    let mut first = None;
    let found_by = |(_, mut node): (usize, Running)| {
        // A duplicate name selects only the first node, so list the others by socket path.
        if first.as_ref() == Some(&node.name) {
            node.name = node.client.socket().display().to_string();
        } else {
            first = Some(node.name.clone());
        }
        node
    };
    Ok(nodes.into_iter().map(found_by).collect())
}

/// Returns the node saved with `context set`.
pub(crate) fn saved() -> Result<Option<String>, CliError> {
    // Without a home directory there is no saved context.
    let Ok(file) = file() else { return Ok(None) };
    match fs::read(&file) {
        Ok(bytes) => {
            let node = decoded(&bytes).map_err(|error| {
                CliError::usage(
                    format!("{}: {error}", file.display()),
                    "`macula_ctl context clear` removes the file",
                )
            })?;
            Ok(Some(node.trim().to_owned()).filter(|node| !node.is_empty()))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(CliError::io(file.display().to_string())(error)),
    }
}

/// Validates and saves the default node. The node does not have to be running, unless it is given as a socket
/// path.
pub(crate) fn save(node: &str) -> Result<(), CliError> {
    let saved = match NodeSelector::read(node)? {
        NodeSelector::Socket(path) => socket_path(&path)?,
        NodeSelector::Address(address) => address,
        NodeSelector::Name(name) => name,
    };
    let file = file()?;
    let failed = |error| CliError::io(file.display().to_string())(error);
    fs::create_dir_all(file.parent().unwrap_or(Path::new("."))).map_err(failed)?;
    macula::data_dir::file::replace(&file, format!("{saved}\n").as_bytes()).map_err(failed)
}

/// Checks that `path` is a socket and returns its canonical form.
fn socket_path(path: &Path) -> Result<String, CliError> {
    let wrong = |what: String| {
        CliError::usage(
            format!("{}: {what}", path.display()),
            "pass the path of a node's admin socket, as listed by `macula_ctl nodes`",
        )
    };
    let whole = sys::file::canonicalize(path).map_err(|error| wrong(error.to_string()))?;
    if !sys::socket::is_socket(&whole) {
        return Err(wrong("not a socket".into()));
    }
    whole.into_os_string().into_string().map_err(|_| wrong("not UTF-8".into()))
}

pub(crate) fn clear() -> Result<(), CliError> {
    let file = file()?;
    match fs::remove_file(&file) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(CliError::io(file.display().to_string())(error))
        }
        _ => Ok(()),
    }
}

async fn by_address(address: &str) -> Result<PathBuf, CliError> {
    let port = address.rsplit(':').next().unwrap_or_default();
    for Running { client, status, .. } in running().await? {
        let Some(status) = status else { continue };
        // For a wildcard address such as `[::]:4000`, only the port has to match.
        let listens = status.listen.iter().chain(&status.advertise).any(|at| {
            at == address
                || (at.starts_with("[::]:") || at.starts_with("0.0.0.0:"))
                    && at.ends_with(&format!(":{port}"))
        });
        if listens {
            return Ok(client.socket().to_owned());
        }
    }
    let message = format!("no node of this machine and user listens on {address}");
    Err(CliError::no_node(message, others().await))
}

async fn others() -> String {
    let names: Vec<_> = running().await.unwrap_or_default().into_iter().map(|node| node.name).collect();
    if names.is_empty() {
        service::start_advice("`macula_ctl start` starts a node").into()
    } else {
        format!(
            "select one of these with --node: {}; `macula_ctl context set NAME` saves the choice",
            names.join(", ")
        )
    }
}

fn file() -> Result<PathBuf, CliError> {
    let home =
        |variable: &str| std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from);
    home("XDG_CONFIG_HOME")
        .or_else(sys::file::config_dir)
        .map(|config| config.join("macula").join("context"))
        .ok_or_else(|| {
            CliError::usage(
                "neither XDG_CONFIG_HOME nor HOME is set",
                "set one of them, or select the node with --node",
            )
        })
}

#[cfg(test)]
#[path = "context_test.rs"]
mod tests;
