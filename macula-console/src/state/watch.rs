//! Streams changes to shared state as deltas, so that a large set or map is not resent for each change.

use std::collections::BTreeMap;

use macula::authorization::Right;
use macula::state::{Kind, Shared, View};
use macula_http::RequiredRight;
use macula_http::state::{content, objects, requested_kind, to_payload};
use macula_proto::erase::boxed;
use tokio::task::JoinSet;

use crate::answer::{LINES_MAX, LineSender, Stream, send};
use crate::api::{StateDelta, StateLine, StateLocation};
use crate::request::Request;

/// The field names that lead to a value, and the value's kind.
type Path = (Vec<String>, Kind);

/// The values of an object by path, with nested maps flattened.
type Leaves = BTreeMap<Path, View>;

/// Watches the objects with a name, optionally of one kind only. They need not exist yet.
pub(crate) async fn watch(request: Request, location: StateLocation) -> Stream<StateLine> {
    super::check_access(&request, &location.name)?;
    let chosen = requested_kind(&location)?;
    let realm = request.realm(location.realm.as_deref())?;
    let right = RequiredRight::new(&request.node, &realm, Right::State, &location.name);
    let mut objects = objects(&request.node, &location).await?;
    match (&*location.path, chosen) {
        ([], None) => {}
        ([], Some(kind)) => objects.retain(|object| object.id().kind == kind),
        _ => objects.retain(|object| object.id().kind == Kind::Map),
    }
    request.stream(LINES_MAX, |lines| async move {
        let mut watching = JoinSet::new();
        for object in objects {
            let path = location.path.clone();
            let lines = lines.clone();
            watching.spawn(boxed(async move { follow(&object, &path, &lines).await }));
        }
        let all = async {
            while let Some(ended) = watching.join_next().await {
                // `None` means that the client has disconnected.
                ended.ok().flatten()?;
            }
            Some(())
        };
        right.guard(&lines, all).await
    })
}

async fn follow(object: &Shared, path: &[String], lines: &LineSender<StateLine>) -> Option<()> {
    let mut changes = object.changes();
    let mut previous = Leaves::new();
    while let Some(view) = changes.next().await {
        let mut leaves = Leaves::new();
        if object.exists(&[]) {
            flatten(view, (Vec::new(), object.id().kind), &mut leaves);
        }
        leaves.retain(|(at, _), _| at.starts_with(path));
        for line in diff(&previous, &leaves) {
            send(lines, &line).await?;
        }
        previous = leaves;
    }
    Some(())
}

fn flatten(view: View, (path, kind): Path, leaves: &mut Leaves) {
    match view {
        View::Map(fields) => {
            for ((field, kind), view) in fields {
                flatten(view, ([&path[..], &[field]].concat(), kind), leaves);
            }
        }
        View::Lww(None) => {}
        view => _ = leaves.insert((path, kind), view),
    }
}

/// Returns one line for each path whose value differs.
fn diff(before: &Leaves, after: &Leaves) -> Vec<StateLine> {
    let gone = before.iter().filter(|(path, _)| !after.contains_key(*path));
    let gone = gone.map(|(path, _)| (path, StateDelta::Gone { gone: true }));
    let new = after.iter().filter_map(|(path, view)| Some((path, delta_of(before.get(path), view)?)));
    let line = |((path, kind), delta): (&Path, _)| StateLine {
        kind: kind.to_string(),
        path: path.clone(),
        news: delta,
    };
    gone.chain(new).map(line).collect()
}

fn delta_of(before: Option<&View>, after: &View) -> Option<StateDelta> {
    if before == Some(after) {
        return None;
    }
    let View::Set(after) = after else { return content(after.clone()).map(StateDelta::Content) };
    let (added, removed) = match before {
        Some(View::Set(before)) => (
            after.difference(before).map(to_payload).collect(),
            before.difference(after).map(to_payload).collect(),
        ),
        _ => (after.iter().map(to_payload).collect(), Vec::new()),
    };
    Some(StateDelta::Elements { added, removed })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn leaves(view: View, kind: Kind) -> Leaves {
        let mut leaves = Leaves::new();
        flatten(view, (Vec::new(), kind), &mut leaves);
        leaves
    }

    fn set(elements: &[&'static str]) -> View {
        View::Set(elements.iter().map(|element| Bytes::from(*element)).collect())
    }

    fn lines(before: View, after: View, kind: Kind) -> serde_json::Value {
        serde_json::to_value(diff(&leaves(before, kind), &leaves(after, kind))).unwrap()
    }

    #[test]
    fn set_delta_has_only_changed_elements() {
        let ada = to_payload(&"ada".into());
        let ben = to_payload(&"ben".into());
        let sent = lines(set(&["ada", "cleo"]), set(&["ben", "cleo"]), Kind::Set);
        assert_eq!(
            sent,
            serde_json::json!([{ "kind": "set", "path": [], "added": [ben], "removed": [ada] }])
        );
        assert_eq!(lines(set(&["ada"]), set(&["ada"]), Kind::Set), serde_json::json!([]));
    }

    #[test]
    fn map_delta_has_only_changed_fields() {
        let map = |fields: Vec<(&str, Kind, View)>| {
            View::Map(fields.into_iter().map(|(field, kind, view)| ((field.into(), kind), view)).collect())
        };
        let count = |visits| map(vec![("visits", Kind::Counter, View::Counter(visits))]);
        let before = map(vec![
            ("colour", Kind::Lww, View::Lww(Some("green".into()))),
            ("hall", Kind::Map, count(1)),
            ("lamps", Kind::Set, set(&["ceiling"])),
        ]);
        let after = map(vec![("hall", Kind::Map, count(2)), ("lamps", Kind::Set, set(&["ceiling"]))]);
        let sent = serde_json::json!([
            { "kind": "lww", "path": ["colour"], "gone": true },
            { "kind": "counter", "path": ["hall", "visits"], "count": 2 },
        ]);
        assert_eq!(lines(before, after, Kind::Map), sent);
    }
}
