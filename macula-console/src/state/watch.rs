//! What changes in shared state, place by place: a large set or map is not sent again for each change.

use std::collections::BTreeMap;

use macula::authorization::Right;
use macula::{Kind, Shared, View};
use macula_http::state::{chosen, content, objects, shown};
use tokio::task::JoinSet;

use crate::answer::{LINES_MAX, LineSender, Stream, send};
use crate::api::{StateLine, StateNews, StatePlace};
use crate::request::Request;
use crate::required_right::RequiredRight;

/// The names of the fields that lead to something, and its kind.
type Path = (Vec<String>, Kind);

/// What is in an object, without the maps around it.
type Places = BTreeMap<Path, View>;

/// Watches all objects of a name, unless one kind is chosen: there need not be any yet.
pub(crate) async fn watch(request: Request, asked: StatePlace) -> Stream<StateLine> {
    let chosen = chosen(&asked)?;
    let realm = request.realm(asked.realm.as_deref())?;
    let right = RequiredRight::new(&request.node, &realm, Right::State, &asked.name);
    let mut objects = objects(&request.node, &asked).await?;
    match (&*asked.path, chosen) {
        ([], None) => {}
        ([], Some(kind)) => objects.retain(|object| object.id().kind == kind),
        _ => objects.retain(|object| object.id().kind == Kind::Map),
    }
    request.stream(LINES_MAX, |lines| async move {
        let mut watching = JoinSet::new();
        for object in objects {
            let path = asked.path.clone();
            let lines = lines.clone();
            watching.spawn(async move { follow(&object, &path, &lines).await });
        }
        let all = async {
            while let Some(ended) = watching.join_next().await {
                // The client is gone.
                ended.ok().flatten()?;
            }
            Some(())
        };
        right.guard(&lines, all).await
    })
}

async fn follow(object: &Shared, path: &[String], lines: &LineSender<StateLine>) -> Option<()> {
    let mut changes = object.changes();
    let mut known = Places::new();
    while let Some(view) = changes.next().await {
        let mut places = Places::new();
        if object.exists(&[]) {
            spread(view, (Vec::new(), object.id().kind), &mut places);
        }
        places.retain(|(at, _), _| at.starts_with(path));
        for line in news(&known, &places) {
            send(lines, &line).await?;
        }
        known = places;
    }
    Some(())
}

fn spread(view: View, (path, kind): Path, places: &mut Places) {
    match view {
        View::Map(fields) => {
            for ((field, kind), view) in fields {
                spread(view, ([&path[..], &[field]].concat(), kind), places);
            }
        }
        View::Lww(None) => {}
        view => _ = places.insert((path, kind), view),
    }
}

/// What is different, place by place.
fn news(before: &Places, after: &Places) -> Vec<StateLine> {
    let gone = before.iter().filter(|(path, _)| !after.contains_key(*path));
    let gone = gone.map(|(path, _)| (path, StateNews::Gone { gone: true }));
    let new = after.iter().filter_map(|(path, view)| Some((path, different(before.get(path), view)?)));
    let line =
        |((path, kind), news): (&Path, _)| StateLine { kind: kind.to_string(), path: path.clone(), news };
    gone.chain(new).map(line).collect()
}

fn different(before: Option<&View>, after: &View) -> Option<StateNews> {
    if before == Some(after) {
        return None;
    }
    let View::Set(after) = after else { return content(after.clone()).map(StateNews::Content) };
    let (added, removed) = match before {
        Some(View::Set(before)) => {
            (after.difference(before).map(shown).collect(), before.difference(after).map(shown).collect())
        }
        _ => (after.iter().map(shown).collect(), Vec::new()),
    };
    Some(StateNews::Elements { added, removed })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn places(view: View, kind: Kind) -> Places {
        let mut places = Places::new();
        spread(view, (Vec::new(), kind), &mut places);
        places
    }

    fn set(elements: &[&'static str]) -> View {
        View::Set(elements.iter().map(|element| Bytes::from(*element)).collect())
    }

    fn lines(before: View, after: View, kind: Kind) -> serde_json::Value {
        serde_json::to_value(news(&places(before, kind), &places(after, kind))).unwrap()
    }

    #[test]
    fn only_the_elements_that_are_different_are_told() {
        let ada = shown(&"ada".into());
        let ben = shown(&"ben".into());
        let told = lines(set(&["ada", "cleo"]), set(&["ben", "cleo"]), Kind::Set);
        assert_eq!(
            told,
            serde_json::json!([{ "kind": "set", "path": [], "added": [ben], "removed": [ada] }])
        );
        assert_eq!(lines(set(&["ada"]), set(&["ada"]), Kind::Set), serde_json::json!([]));
    }

    #[test]
    fn of_a_map_only_the_fields_that_are_different_are_told() {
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
        let told = serde_json::json!([
            { "kind": "lww", "path": ["colour"], "gone": true },
            { "kind": "counter", "path": ["hall", "visits"], "count": 2 },
        ]);
        assert_eq!(lines(before, after, Kind::Map), told);
    }
}
