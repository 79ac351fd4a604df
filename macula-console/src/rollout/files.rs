//! JSON files in the node's data directory. Each has a copy, since losing one could keep a removed user.

use macula::Node;
use macula::data_dir::MirroredFile;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api::ErrorCode;
use crate::failure::Failure;

/// Returns the content of a file, or the default if both it and its copy are missing or damaged.
pub(crate) fn load<T: DeserializeOwned + Default>(node: &Node, name: &str) -> T {
    let Some(directory) = node.operator().data_dir() else { return T::default() };
    let parse = |content: &[u8]| serde_json::from_slice(content).map_err(|error| error.to_string());
    let loaded = MirroredFile::new(directory.join(name)).load(parse);
    loaded.inspect_err(|cause| tracing::warn!(cause, "cannot use {name}")).ok().flatten().unwrap_or_default()
}

pub(crate) fn save(node: &Node, name: &str, content: &impl Serialize) -> Result<(), Failure> {
    let failed = |cause: &dyn ToString| {
        Failure::new(ErrorCode::Conflict, format!("cannot save {name}: {}", cause.to_string()))
    };
    let directory = node.operator().data_dir().ok_or_else(|| failed(&"the node has no data directory"))?;
    let content = serde_json::to_vec(content).map_err(|error| failed(&error))?;
    MirroredFile::new(directory.join(name)).write(&content).map_err(|error| failed(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_damaged_or_missing_file_is_read_from_its_copy() {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::builder().listen("127.0.0.1:0").data_dir(directory.path()).start().await.unwrap();
        let path = directory.path().join("users.json");
        assert!(save(&node, "users.json", &["anna"]).is_ok());
        std::fs::write(&path, "[").unwrap();
        assert_eq!(load::<Vec<String>>(&node, "users.json"), ["anna"]);
        std::fs::remove_file(&path).unwrap();
        assert_eq!(load::<Vec<String>>(&node, "users.json"), ["anna"]);
    }
}
