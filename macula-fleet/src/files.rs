//! JSON files in the node's data directory. Each has a checksum and a copy, since damage could keep a removed user.

use macula::Node;
use macula::data_dir::{MirroredFile, checksummed};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::FleetError;

struct Parsed<T> {
    content: T,
    has_checksum: bool,
}

/// Loads a file or its copy, and adds a missing checksum. Returns the default if neither exists, and `None` if neither is usable.
pub(crate) fn load<T: Serialize + DeserializeOwned + Default>(node: &Node, name: &str) -> Option<T> {
    let Some(directory) = node.operator().data_dir() else { return Some(T::default()) };
    let loaded = MirroredFile::new(directory.join(name)).load(parse);
    let loaded = loaded.inspect_err(|cause| tracing::warn!(cause, "cannot use {name}")).ok()?;
    let Some(Parsed { content, has_checksum }) = loaded else { return Some(T::default()) };
    if !has_checksum && let Err(error) = save(node, name, &content) {
        tracing::warn!("{error}");
    }
    Some(content)
}

pub(crate) fn save(node: &Node, name: &str, content: &impl Serialize) -> Result<(), FleetError> {
    let failed =
        |cause: &dyn ToString| FleetError::Conflict(format!("cannot save {name}: {}", cause.to_string()));
    let directory = node.operator().data_dir().ok_or_else(|| failed(&"the node has no data directory"))?;
    let file = checksummed::wrap(&serde_json::to_vec(content).map_err(|error| failed(&error))?);
    MirroredFile::new(directory.join(name)).write(&file).map_err(|error| failed(&error))
}

fn parse<T: DeserializeOwned>(file: &[u8]) -> Result<Parsed<T>, String> {
    let verified = checksummed::verify(file)?;
    let content = serde_json::from_slice(verified.unwrap_or(file)).map_err(|error| error.to_string())?;
    Ok(Parsed { content, has_checksum: verified.is_some() })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::Fleet;

    #[tokio::test]
    async fn any_damage_is_repaired_from_the_copy() {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::builder().listen("127.0.0.1:0").data_dir(directory.path()).start().await.unwrap();
        let path = directory.path().join("fleet.json");
        let loaded = || load::<Fleet>(&node, "fleet.json").map(|fleet| (fleet.text, fleet.version));
        assert_eq!(loaded(), Some((String::new(), 0)));

        fs::write(&path, r#"{"text":"users.anna","version":7}"#).unwrap();
        let expected = Some(("users.anna".to_owned(), 7));
        assert_eq!(loaded(), expected, "the format without a checksum");

        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[at] ^= 1;
            assert!(parse::<Fleet>(&flipped).is_err() && parse::<Fleet>(&intact[..at]).is_err(), "byte {at}");
        }
        fs::write(&path, String::from_utf8(intact).unwrap().replace("anna", "anne")).unwrap();
        assert_eq!(loaded(), expected);
        fs::remove_file(&path).unwrap();
        assert_eq!(loaded(), expected);

        fs::write(&path, "").unwrap();
        fs::write(path.with_extension("json.copy"), "").unwrap();
        assert_eq!(loaded(), None);
    }
}
