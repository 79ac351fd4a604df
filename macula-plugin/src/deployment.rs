//! Signed deployments, and the rules for who may sign them.

use bytes::Bytes;
use data_encoding::HEXLOWER;
use macula::Node;
use macula::authorization::AdminLevel;
use macula::plugin::PluginSpec;
use macula_proto::{Domain, Ed25519Verifier, decode, wire};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// The SHA-256 of a module in lowercase hexadecimal, which is safe to use in names and paths.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct ModuleHash(String);

impl ModuleHash {
    pub(crate) fn of(module: &[u8]) -> Self {
        Self(HEXLOWER.encode(&Sha256::digest(module)))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ModuleHash {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_hash = HEXLOWER.decode(text.as_bytes()).is_ok_and(|hash| hash.len() == 32);
        if is_hash { Ok(Self(text)) } else { Err("not a SHA-256 hash") }
    }
}

/// A module with its options.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    pub(crate) module: ModuleHash,
    pub(crate) module_bytes: usize,
    pub(crate) spec: PluginSpec,
}

/// An operator's latest decision about one plugin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Deployment {
    pub(crate) name: String,
    /// The realm, or `None` if the deployment concerns only the node that made it.
    pub(crate) realm: Option<String>,
    /// Id of the node that made the deployment.
    pub(crate) signer: String,
    pub(crate) version: u32,
    /// A random number that changes when a plugin is removed and added again. State and backlog belong to it.
    pub(crate) incarnation: u32,
    /// `None` if the plugin was removed.
    pub(crate) release: Option<Release>,
    pub(crate) previous: Option<Release>,
}

impl Deployment {
    pub(crate) const fn is_mesh_wide(&self) -> bool {
        self.realm.is_some()
    }

    /// Returns the key by which all nodes pick the same one of several deployments. The greatest wins.
    pub(crate) fn precedence(&self) -> impl Ord + use<> {
        (self.is_mesh_wide(), self.version, self.signer.clone())
    }

    pub(crate) fn modules(&self) -> impl Iterator<Item = &ModuleHash> {
        self.release.iter().chain(&self.previous).map(|release| &release.module)
    }

    pub(crate) fn sign(&self, node: &Node) -> Bytes {
        node.operator().sign_deployment(serde_json::to_vec(self).expect("the keys are strings").into())
    }

    /// Checks the signature of a catalog entry, but not the signer's rights.
    pub(crate) fn verify(node: &Node, name: &str, signed: &Bytes) -> Result<Self, String> {
        let envelope = decode::<wire::Signed>(signed.clone()).ok();
        let (signer, body) = macula_proto::open(&Ed25519Verifier, Domain::PLUGIN, envelope.as_ref())
            .map_err(|_| "its signature is invalid")?;
        let deployment: Self =
            serde_json::from_slice(&body).map_err(|_| "it needs a newer release of Macula on this node")?;
        let is_genuine = deployment.name == name
            && deployment.signer == signer.to_string()
            && deployment.realm.as_deref() == Some(node.realm().as_str());
        if is_genuine {
            Ok(deployment)
        } else {
            Err("it was signed for another plugin, node or realm".into())
        }
    }

    /// Checks that the signer currently has an operator's rights.
    pub(crate) fn check_signer(&self, node: &Node) -> Result<(), String> {
        let signer = self.signer.parse().map_err(|_| "its signer is invalid")?;
        node.operator().check_admin(signer, AdminLevel::Operator)
    }
}

pub(crate) fn is_revoked(node: &Node, signer: &str) -> bool {
    signer.parse().is_ok_and(|signer| node.operator().mesh().is_revoked(&signer))
}

pub(crate) fn is_mesh_closed(node: &Node) -> bool {
    node.operator().mesh().info().is_some_and(|mesh| mesh.is_closed)
}
