//! Small JSON files in the node's data directory.

use macula::Node;
use macula::data_dir::file::{load_or_quarantine, replace_own};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::ErrorCode;
use crate::failure::Failure;

const FILE_BYTES_MAX: u64 = 64 << 20;

/// Returns the content of a file, or the default if it is missing. A damaged file is logged and set aside.
pub(crate) fn load<T: DeserializeOwned + Default>(node: &Node, name: &'static str) -> T {
    let Some(directory) = node.operator().data_dir() else { return T::default() };
    load_or_quarantine(&directory.join(name), name, FILE_BYTES_MAX, |it| serde_json::from_slice(it))
        .unwrap_or_default()
}

pub(crate) fn save(node: &Node, name: &str, content: &impl Serialize) -> Result<(), Failure> {
    let failed = |cause: &dyn ToString| {
        Failure::new(ErrorCode::Conflict, format!("cannot save {name}: {}", cause.to_string()))
    };
    let directory = node.operator().data_dir().ok_or_else(|| failed(&"the node has no data directory"))?;
    let content = serde_json::to_vec(content).map_err(|error| failed(&error))?;
    replace_own(&directory.join(name), &content).map_err(|error| failed(&error))
}
