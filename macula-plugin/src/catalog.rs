//! The shared objects through which deployments, modules and status reports travel.
//!
//! | object | kind | content |
//! |---|---|---|
//! | `$plugins.catalog` | map | a multi-value register per plugin, with its signed [`Deployment`] |
//! | `$plugins.module.HASH` | map | the deflated module in numbered chunks, and their `count` |
//! | `$plugins.status.NODE` | register | the node's status of each plugin, as JSON |
//!
//! Readers check signatures and hashes. Under a policy, a node changes only its own status unless it is an operator or
//! a replica.
//!
//! Modules travel through shared state rather than a call to the deploying node. Its replicas are public
//! nodes that stay online, so a site can fetch a module days after the operator's laptop has left.

use std::collections::BTreeMap;

use bytes::Bytes;
use macula::plugin::{MODULE_BYTES_MAX, OBJECT_PREFIX, PluginStatus};
use macula::state::{Kind, Map, View};
use macula::tasks::spawn_blocking;
use macula::{Error, Node};
use macula_proto::sort::CollectTree as _;

use crate::bindings::check_plugin_name;
use crate::deployment::{Deployment, ModuleHash};

/// Size of a module's chunks, and maximum size of a status report. This is the limit for a shared value.
const VALUE_BYTES_MAX: usize = 64 << 10;
const COUNT_FIELD: &str = "count";
const COMPRESSION_LEVEL: u8 = 6;

/// The advice for a node that the policy keeps from these objects.
pub(crate) const POLICY_FIX: &str = "add `state = [\"$plugins.#\"]` to the policy's `[all_nodes]`";

pub(crate) type Fields = BTreeMap<(String, Kind), View>;

/// A node's status of each plugin, by name.
pub(crate) type Report = BTreeMap<String, PluginStatus>;

/// The catalog's content, as far as this node can verify it.
#[derive(Default)]
pub(crate) struct Entries {
    /// The winning deployment of each plugin among those that an operator has signed.
    pub(crate) trusted: BTreeMap<String, Deployment>,
    /// Deployments with a valid signature whose signer lacks the right.
    pub(crate) untrusted: Vec<Deployment>,
    /// The reason why a plugin's entry was not trusted, by name.
    pub(crate) rejections: BTreeMap<String, String>,
}

impl Entries {
    pub(crate) fn verify(node: &Node, fields: &Fields) -> Self {
        let mut entries = Self::default();
        for ((name, _), view) in fields.iter().filter(|((name, _), _)| check_plugin_name(name).is_ok()) {
            let View::Mv(values) = view else { continue };
            for signed in values {
                if let Err(reason) =
                    Deployment::verify(node, name, signed).and_then(|it| entries.add(node, it))
                {
                    entries.rejections.insert(name.clone(), reason);
                }
            }
        }
        entries
    }

    fn add(&mut self, node: &Node, deployment: Deployment) -> Result<(), String> {
        if let Err(reason) = deployment.check_signer(node) {
            self.untrusted.push(deployment);
            return Err(reason);
        }
        self.prefer(deployment);
        Ok(())
    }

    /// Adds a trusted deployment, unless there is one that takes precedence.
    pub(crate) fn prefer(&mut self, deployment: Deployment) {
        if self.trusted.get(&deployment.name).is_none_or(|known| known.precedence() < deployment.precedence())
        {
            self.trusted.insert(deployment.name.clone(), deployment);
        }
    }
}

/// Lets a replica that has lost deployments, as after a restore, take them from the copy of any node.
pub(crate) fn recover_from_readers(node: &Node) {
    let weak = node.downgrade();
    node.state().adopt_copies(Box::new(move |realm, name, before, after| {
        let (Some(node), View::Map(before), View::Map(after)) = (weak.upgrade(), before, after) else {
            return false;
        };
        *realm == node.realm()
            && name.as_str().strip_prefix(OBJECT_PREFIX) == Some("catalog")
            && is_later_catalog(&node, before, after)
    }));
}

/// Returns whether `after` differs from `before` only by deployments that an operator has made since.
fn is_later_catalog(node: &Node, before: &Fields, after: &Fields) -> bool {
    let known = Entries::verify(node, before).trusted;
    let is_later = |name: &str, signed: &Bytes| {
        Deployment::verify(node, name, signed).is_ok_and(|it| {
            it.check_signer(node).is_ok()
                && known.get(name).is_none_or(|known| known.precedence() <= it.precedence())
        })
    };
    before.keys().all(|field| after.contains_key(field))
        && after.iter().filter(|(field, view)| before.get(*field) != Some(*view)).all(|((name, _), view)| {
            matches!(view, View::Mv(values) if !values.is_empty() && values.iter().all(|it| is_later(name, it)))
        })
}

pub(crate) async fn open(node: &Node) -> Result<Map, Error> {
    node.state().map(&format!("{OBJECT_PREFIX}catalog")).await
}

async fn open_module(node: &Node, hash: &ModuleHash) -> Result<Map, Error> {
    node.state().map(&format!("{OBJECT_PREFIX}module.{}", hash.as_str())).await
}

pub(crate) async fn upload_module(node: &Node, hash: &ModuleHash, module: Bytes) -> Result<(), Error> {
    let compress = move || miniz_oxide::deflate::compress_to_vec(&module, COMPRESSION_LEVEL);
    let compressed = spawn_blocking(compress).await.map_err(|_| Error::Closed)?;
    let object = open_module(node, hash).await?;
    let chunks = compressed.chunks(VALUE_BYTES_MAX);
    let count = chunks.len().to_string();
    let fields = chunks.enumerate().map(|(index, chunk)| (index.to_string(), chunk));
    let fields: Vec<_> = fields.chain([(COUNT_FIELD.to_owned(), count.as_bytes())]).collect();
    for (field, value) in fields {
        let register = object.lww(&field);
        if register.get().is_none_or(|stored| stored != value) {
            register.set(Bytes::copy_from_slice(value)).await?;
        }
    }
    Ok(())
}

/// Waits until all chunks of a module have arrived and match its hash.
pub(crate) async fn download_module(node: &Node, hash: &ModuleHash) -> Result<Vec<u8>, Error> {
    let mut changes = open_module(node, hash).await?.changes();
    loop {
        let fields = changes.next().await.ok_or(Error::Closed)?;
        let hash = hash.clone();
        if let Ok(Some(module)) = spawn_blocking(move || assemble(&fields, &hash)).await {
            return Ok(module);
        }
    }
}

fn assemble(fields: &Fields, hash: &ModuleHash) -> Option<Vec<u8>> {
    let value = |field: String| match fields.get(&(field, Kind::Lww))? {
        View::Lww(value) => value.as_deref(),
        _ => None,
    };
    let count: u8 = str::from_utf8(value(COUNT_FIELD.into())?).ok()?.parse().ok()?;
    let chunks: Vec<&[u8]> = (0..count).map(|index| value(index.to_string())).collect::<Option<_>>()?;
    let module =
        miniz_oxide::inflate::decompress_to_vec_with_limit(&chunks.concat(), MODULE_BYTES_MAX).ok()?;
    (ModuleHash::of(&module) == *hash).then_some(module)
}

pub(crate) async fn delete_module(node: &Node, hash: &ModuleHash) -> Result<(), Error> {
    open_module(node, hash).await?.shared().delete().await
}

pub(crate) async fn write_report(node: &Node, report: &Report) -> Result<(), Error> {
    let register = node.state().lww(&format!("{OBJECT_PREFIX}status.{}", node.node_id())).await?;
    let json = serde_json::to_vec(report).expect("the keys are strings");
    match register.get() {
        Some(stored) if stored == json => Ok(()),
        None if report.is_empty() => Ok(()),
        _ => register.set(json).await,
    }
}

/// Returns the latest report of each node that is not revoked, by node id.
pub(crate) async fn read_reports(node: &Node) -> Result<BTreeMap<String, Report>, Error> {
    let prefix = format!("{OBJECT_PREFIX}status.");
    let objects = node.state().objects(&prefix, VALUE_BYTES_MAX).await?;
    let reports = objects.into_iter().filter_map(|object| {
        let id = object.id.name.as_str().strip_prefix(&prefix)?.parse().ok()?;
        let Some(View::Lww(Some(json))) = object.view else { return None };
        let report = serde_json::from_slice(&json).ok()?;
        (!node.operator().mesh().is_revoked(&id)).then(|| (id.to_string(), report))
    });
    Ok(reports.collect_tree())
}
