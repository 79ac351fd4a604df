//! `--at HOST:PORT`: queries a remote node without joining its mesh.

use std::collections::BTreeMap;

use macula::Realm;
use macula::config::RawConfig;
use macula::diagnostics::MeshInspector;
use macula_console::api::{Member, Provider};
use serde::Serialize;

use super::start::misconfigured;
use super::{members, names};
use crate::cli::{self, Command};
use crate::error::CliError;
use crate::output::{self, Cell, Row};

/// A member as reported by a remote node, which does not include the age of its state.
#[derive(Serialize)]
struct RemoteMember {
    id: String,
    name: Option<String>,
    addrs: Vec<String>,
    state: String,
    incarnation: u64,
    tags: BTreeMap<String, String>,
}

pub(crate) async fn run(at: &str, command: Command) -> Result<(), CliError> {
    let refused = |error: macula::Error| CliError::Node(error.into());
    match command {
        Command::Members(cli::Members { all: false, watch: false }) => {
            let inspector = inspector(None)?;
            let members = inspector.members(at).await;
            let rows = members.map(|members| RemoteMember::all(&members, &inspector));
            inspector.leave().await;
            output::rows(&rows.map_err(refused)?)
        }
        Command::Providers(args) => {
            let inspector = inspector(args.scope.realm.as_deref())?;
            let realm = args.scope.realm.map(|realm| realm.parse::<Realm>()).transpose();
            let realm = realm.map_err(|error| refused(error.into()))?.unwrap_or_else(|| inspector.realm());
            let providers = inspector.providers(at, realm, &args.procedure).await;
            inspector.leave().await;
            let rows: Vec<Provider> = providers.map_err(refused)?.into_iter().map(Provider::from).collect();
            output::rows(&rows)
        }
        _ => Err(CliError::usage(
            "`--at` works with `members` and `providers PROCEDURE` only",
            "for everything else, run a node on this machine: `macula_ctl start --join HOST:PORT`",
        )),
    }
}

/// Creates an external probe with the realms and certificate that a local node would use.
pub(super) fn inspector(realm: Option<&str>) -> Result<MeshInspector, CliError> {
    let config = RawConfig::new().env();
    let config = realm.into_iter().fold(config, |config, realm| config.set_list("node.realms", [realm]));
    let config = config.build().map_err(|errors| misconfigured(&errors))?;
    MeshInspector::new(&config).map_err(|error| {
        CliError::start(
            error.to_string(),
            Some(
                "realm and certificate are read from MACULA_NODE_REALMS and MACULA_QUIC_…, as for `start`"
                    .into(),
            ),
            false,
        )
    })
}

impl RemoteMember {
    fn all(members: &[macula::Member], inspector: &MeshInspector) -> Vec<Self> {
        let seen = |member: &macula::Member| {
            let Member { id, addrs, state, incarnation, tags, .. } = member.into();
            let name = inspector.name_of(&member.id()).map(|name| name.to_string());
            Self { id, name, addrs, state, incarnation, tags }
        };
        members.iter().map(seen).collect()
    }
}

impl Row for RemoteMember {
    fn cells(&self) -> Vec<Cell> {
        vec![
            ("id", names::id_prefix(&self.id)),
            ("name", self.name.clone().unwrap_or_default()),
            ("address", self.addrs.first().cloned().unwrap_or_default()),
            ("state", self.state.clone()),
            ("incarnation", self.incarnation.to_string()),
            ("tags", members::listed(&self.tags)),
        ]
    }
}
