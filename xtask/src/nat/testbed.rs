//! A closed mesh on the [`Internet`]. Its nodes have default settings, and join with a ticket.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use macula_testkit::blocking::retry;
use serde_json::{Value, json};

use crate::admin::Admin;
use crate::command::output;
use crate::figure::Figure;
use crate::internet::{Internet, Kind, Site};
use crate::mesh::traffic::{self, PROCEDURE};
use crate::mesh::{Mesh, NodeProcess};

/// Upper bound on any wait in a scenario.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Testbed {
    pub(super) internet: Internet,
    pub(super) mesh: Mesh,
    binary: PathBuf,
    home: PathBuf,
    ticket: Option<String>,
}

/// A handle to a running node, which other threads can use.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) admin: Admin,
}

/// The path to a peer, as the admin API reports it.
#[derive(Clone, Debug)]
pub(super) struct PeerPath {
    pub(super) kind: String,
    /// The id of the relay.
    pub(super) via: Option<String>,
    /// The reason why the path is not direct.
    pub(super) reason: Option<String>,
}

impl Testbed {
    pub(super) fn new(internet: Internet, binary: &Path, home: &Path) -> Self {
        let mesh = Mesh { nodes: Vec::new() };
        Self { internet, mesh, binary: binary.to_owned(), home: home.to_owned(), ticket: None }
    }

    /// Starts `count` public nodes, the first of which creates the mesh.
    pub(super) fn start_relays(&mut self, count: usize) -> Result<(), String> {
        for number in 1..=count {
            self.start_site(&format!("relay{number}"), Kind::Public)?;
        }
        self.converge()
    }

    /// Adds a site, and starts a node on its first host.
    pub(super) fn start_site(&mut self, name: &str, kind: Kind) -> Result<(Site, Client), String> {
        let site = self.internet.add_site(name, kind)?;
        Ok((site, self.start_node(name)?))
    }

    /// Starts a node on the host `name`, and serves the echo procedure there.
    pub(super) fn start_node(&mut self, name: &str) -> Result<Client, String> {
        let settings = &[("MACULA_LOG_LEVEL", "info,macula_transport=debug")];
        let mut node = NodeProcess::new(&self.binary, &self.home, name.to_owned(), settings);
        node.namespace = Some(name.to_owned());
        node.env.push(("XDG_RUNTIME_DIR", self.home.display().to_string()));
        node.start(self.ticket.as_deref())?;
        let client = Client { name: name.to_owned(), id: node.id.clone(), admin: node.admin() };
        self.mesh.nodes.push(node);
        if self.ticket.is_none() {
            self.ctl(&client.admin, "mesh create nat")?;
            self.ticket = Some(self.ctl(&client.admin, "invite --count 200")?.trim().to_owned());
        }
        traffic::offer(&client.admin)?;
        Ok(client)
    }

    /// Waits until the running nodes see exactly each other as members.
    pub(super) fn converge(&self) -> Result<(), String> {
        retry(TIMEOUT, || self.mesh.check_members(self.mesh.up()))
    }

    /// Counts the members that a running node has declared dead, other than the one with the id `killed`.
    pub(super) fn false_deaths(&self, killed: Option<&str>) -> Result<Figure, String> {
        let mut declared = Vec::new();
        for at in self.mesh.up() {
            let admin = self.mesh.nodes[at].admin();
            let printed = self.ctl(&admin, "events --layer membership --level warn -o ndjson")?;
            let events = printed.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let deaths = events.filter(|event| event["event"] == "member_dead");
            declared.extend(deaths.filter_map(|event| event["fields"]["member"].as_str().map(str::to_owned)));
        }
        let alive: Vec<_> = self.mesh.nodes.iter().filter(|node| Some(&node.id[..]) != killed).collect();
        let dead = alive.iter().filter(|node| declared.iter().any(|prefix| node.id.starts_with(prefix)));
        Ok(Figure::none("running members declared dead", dead.count(), alive.len()))
    }

    fn ctl(&self, node: &Admin, arguments: &str) -> Result<String, String> {
        let mut command = Command::new(&self.binary);
        command.arg("--node").arg(node.socket()).args(arguments.split(' ')).env("HOME", &self.home);
        output(command)
    }
}

impl Client {
    /// Calls the echo procedure of `to` with a payload of `bytes` bytes.
    pub(super) fn call(&self, to: &Self, bytes: usize) -> Result<(), String> {
        let payload = "x".repeat(bytes);
        let body = json!({
            "procedure": PROCEDURE,
            "to": to.id,
            "encoding": "json",
            "payload": payload,
            "timeout_ms": CALL_TIMEOUT.as_millis(),
        });
        let answer = self.admin.request("POST", "/v1/call", &body.to_string(), TIMEOUT)?;
        if answer["payload"] == payload { Ok(()) } else { Err("wrong reply".into()) }
    }

    /// Returns the path to `to`, or `None` if it is not connected.
    pub(super) fn path_to(&self, to: &Self) -> Option<PeerPath> {
        let peers = self.admin.get("/v1/peers").ok()?;
        let peer = peers.as_array()?.iter().find(|peer| peer["id"] == to.id)?;
        let text = |field: &str| peer[field].as_str().map(str::to_owned);
        Some(PeerPath { kind: text("path")?, via: text("via"), reason: text("path_reason") })
    }

    /// Waits until the path to `to` is of the given kind.
    pub(super) fn wait_for_path(&self, to: &Self, kind: &str, timeout: Duration) -> Result<PeerPath, String> {
        retry(timeout, || match self.path_to(to) {
            Some(path) if path.kind == kind => Ok(path),
            other => Err(format!("the path from {} to {} is not {kind}: {other:?}", self.name, to.name)),
        })
    }
}
