//! Shared state in requests and answers.
//!
//! Objects of different kinds may have one name. Whoever asks by name alone means the one that there is, so all of them are opened.

use std::time::Duration;

use bytes::Bytes;
use macula::{Edit, Error, Kind, Name, Node, ObjectId, Realm, Shared, State, View};
use tokio::task::JoinSet;

use crate::failure::{ErrorCode, Failure};
use crate::input::Input;
use crate::openapi::Operation;
use crate::payload::Payload;
use crate::received::Received;

mod documents;

pub use documents::{
    ChangeState, StateChanged, StateContent, StateEdit, StateField, StateObject, StatePlace,
};

/// Most other keepers that a change can wait for.
const KEEPERS_MAX: usize = 4;

/// The realm of this name; without one, the node's first.
///
/// # Errors
/// It is no name of a realm.
pub fn realm(node: &Node, name: Option<&str>) -> Result<Realm, Failure> {
    match name {
        Some(name) => name.parse().map_err(|error| Error::Realm(error).into()),
        None => Ok(node.realm()),
    }
}

/// Shows an object, or what is in a field of it.
///
/// # Errors
/// There is none, or several are meant.
pub async fn get(node: &Node, asked: StatePlace) -> Result<StateObject, Failure> {
    let place = Place::find(node, &asked, &Kind::ALL).await?;
    let view = place.shared.view_in(&place.fields);
    let bytes = size(&view);
    // Its time may be over since it was found.
    let content = Some(view).filter(|_| place.is_there).and_then(content).ok_or_else(|| missing(&asked))?;
    let name = asked.name;
    let kind = place.kind().to_string();
    Ok(StateObject { name, kind, bytes, content: Some(content) })
}

/// Changes an object, or what is in a field of it. If there is nothing yet, it is created.
///
/// # Errors
/// There is something of another kind, or the change cannot be kept.
pub async fn change(node: &Node, asked: ChangeState) -> Result<StateChanged, Failure> {
    let ChangeState { place, change, keepers } = asked;
    let (kinds, edit): (&[Kind], _) = match change {
        StateEdit::Set { value, for_ms: None } => (&[Kind::Lww, Kind::Mv], Edit::Write(bytes(&value)?)),
        StateEdit::Set { value, for_ms: Some(millis) } => {
            let edit = Edit::WriteFor(bytes(&value)?, Duration::from_millis(millis));
            if !place.path.is_empty() {
                return Err(Failure::invalid("a value in a field of a map cannot expire by itself"));
            }
            (&[Kind::Lww], edit)
        }
        StateEdit::Add { elements } => (&[Kind::Set], Edit::Insert(all_bytes(&elements)?)),
        StateEdit::Remove { elements } => (&[Kind::Set], Edit::Remove(all_bytes(&elements)?)),
        StateEdit::Incr { by } => (&[Kind::Counter], Edit::Count(by)),
        StateEdit::Delete => return delete(node, &place, keepers).await,
    };
    self::edit(node, &place, kinds, edit, keepers).await
}

/// Makes a change to something of one of these kinds.
///
/// # Errors
/// As those of [`change`].
pub async fn edit(
    node: &Node,
    asked: &StatePlace,
    kinds: &[Kind],
    edit: Edit,
    keepers: usize,
) -> Result<StateChanged, Failure> {
    check(keepers)?;
    let place = Place::find(node, asked, kinds).await?;
    let elements = place.affected(&edit);
    place.edit(edit, keepers).await?;
    let counter = (place.kind() == Kind::Counter).then(|| place.shared.view_in(&place.fields));
    let count = if let Some(View::Counter(count)) = counter { Some(count) } else { None };
    Ok(StateChanged { kind: place.kind().to_string(), created: !place.is_there, elements, count })
}

fn check(keepers: usize) -> Result<(), Failure> {
    if keepers > KEEPERS_MAX {
        return Err(Failure::invalid(format!("a change can wait for {KEEPERS_MAX} other keepers at most")));
    }
    Ok(())
}

/// Deletes an object, or a field with all that is in it.
///
/// # Errors
/// There is none, or several are meant.
pub async fn delete(node: &Node, asked: &StatePlace, keepers: usize) -> Result<StateChanged, Failure> {
    check(keepers)?;
    let place = match asked.path.split_last() {
        None => {
            let place = Place::find(node, asked, &Kind::ALL).await?;
            if !place.is_there {
                return Err(missing(asked));
            }
            place.shared.clone().on_keepers(keepers).delete().await?;
            place
        }
        // Whatever is in the field goes with it.
        Some((field, path)) => {
            let map = StatePlace { path: path.to_vec(), kind: None, ..asked.clone() };
            let map = Place::find(node, &map, &[Kind::Map]).await?;
            let there = kinds_in(&map.shared, &map.fields, field);
            let chosen = chosen(asked)?;
            if there.is_empty() || chosen.is_some_and(|kind| !there.contains(&kind)) {
                return Err(missing(asked));
            }
            if chosen.is_some() && there.len() > 1 {
                let message =
                    format!("`{field}` is {}, which can only be deleted together", listing(&there, " and "));
                return Err(Failure::new(ErrorCode::Conflict, message).hint(Some("leave out the kind")));
            }
            map.edit(Edit::RemoveFields(vec![field.clone()]), keepers).await?;
            map
        }
    };
    Ok(StateChanged { kind: place.kind().to_string(), created: false, elements: None, count: None })
}

/// What a query names. It is no [`Query`](crate::input::Query), since `path` may stand there several times.
impl Input for StatePlace {
    async fn read(request: &mut Received) -> Result<Self, Failure> {
        let mut asked = Self::default();
        for (what, value) in request.query::<Vec<(String, String)>>()? {
            match &*what {
                "name" => asked.name = value,
                "kind" => asked.kind = Some(value),
                "realm" => asked.realm = Some(value),
                "path" => asked.path.push(value),
                _ => {}
            }
        }
        Ok(asked)
    }

    fn describe(operation: &mut Operation<'_>) {
        operation.takes_query::<Self>();
    }
}

fn missing(asked: &StatePlace) -> Failure {
    let what = match asked.path.last() {
        None => format!("there is no shared state `{}`", asked.name),
        Some(field) => format!("there is no field `{field}` in `{}`", asked.name),
    };
    Failure::not_found(what).hint(Some("`macula_ctl state list` shows what there is"))
}

/// An object, or what is in a field of a map.
struct Place {
    shared: Shared,
    fields: Vec<(String, Kind)>,
    is_there: bool,
}

impl Place {
    /// Finds what is meant. It can be of these kinds, and is of the first one if there is nothing yet.
    async fn find(node: &Node, asked: &StatePlace, kinds: &[Kind]) -> Result<Self, Failure> {
        let chosen = chosen(asked)?;
        let mut objects = objects(node, asked).await?;
        // What is on the way to a field is a map.
        let possible =
            |depth| if depth == asked.path.len() { (kinds, chosen) } else { (&[Kind::Map][..], None) };
        let there: Vec<_> = objects.iter().filter(|one| one.exists(&[])).map(|one| one.id().kind).collect();
        let (kind, mut is_there) = choose(&asked.name, &there, possible(0))?;
        let at = objects.iter().position(|one| one.id().kind == kind).expect("all kinds were opened");
        let shared = objects.swap_remove(at);
        let mut fields = Vec::new();
        for (depth, field) in asked.path.iter().enumerate() {
            let there = kinds_in(&shared, &fields, field);
            let (kind, is_field_there) = choose(field, &there, possible(depth + 1))?;
            is_there = is_field_there;
            fields.push((field.clone(), kind));
        }
        Ok(Self { shared, fields, is_there })
    }

    fn kind(&self) -> Kind {
        self.fields.last().map_or(self.shared.id().kind, |(_, kind)| *kind)
    }

    /// How many elements a change adds that are not there, or removes that are.
    fn affected(&self, edit: &Edit) -> Option<usize> {
        let has = |element: &&Bytes| self.shared.contains(&self.fields, element);
        match edit {
            Edit::Insert(elements) => Some(elements.iter().filter(|element| !has(element)).count()),
            Edit::Remove(elements) => Some(elements.iter().filter(has).count()),
            _ => None,
        }
    }

    async fn edit(&self, edit: Edit, keepers: usize) -> Result<(), Error> {
        let into = |edit, (field, kind): &(String, Kind)| Edit::Field(field.clone(), *kind, Box::new(edit));
        let edit = self.fields.iter().rev().fold(edit, into);
        self.shared.clone().on_keepers(keepers).edit(edit).await
    }
}

/// The kind that is asked for.
///
/// # Errors
/// There is no such kind.
pub fn chosen(asked: &StatePlace) -> Result<Option<Kind>, Failure> {
    asked.kind.as_deref().map(str::parse).transpose().map_err(Failure::invalid)
}

/// Opens the objects that have a name, one of each kind.
///
/// # Errors
/// It is no name, or the node cannot open them.
pub async fn objects(node: &Node, asked: &StatePlace) -> Result<Vec<Shared>, Failure> {
    let state: State = node.state_in(realm(node, asked.realm.as_deref())?);
    let name: Name = asked.name.parse().map_err(Error::Name)?;
    let mut opening = JoinSet::new();
    for kind in Kind::ALL {
        opening.spawn(state.open(ObjectId { name: name.clone(), kind }));
    }
    Ok(opening.join_all().await.into_iter().collect::<Result<_, _>>()?)
}

fn kinds_in(shared: &Shared, fields: &[(String, Kind)], field: &str) -> Vec<Kind> {
    let is_there = |kind: &Kind| shared.exists(&[fields, &[(field.to_owned(), *kind)]].concat());
    Kind::ALL.into_iter().filter(is_there).collect()
}

/// Which kind is meant, of those that are there and those that are possible, and whether it is there.
fn choose(
    name: &str,
    there: &[Kind],
    (possible, chosen): (&[Kind], Option<Kind>),
) -> Result<(Kind, bool), Failure> {
    if let Some(kind) = chosen {
        return match possible.contains(&kind) {
            true => Ok((kind, there.contains(&kind))),
            false => Err(Failure::invalid(format!("this needs {}", listing(possible, " or ")))),
        };
    }
    let fitting: Vec<Kind> = there.iter().copied().filter(|kind| possible.contains(kind)).collect();
    match (&*fitting, there) {
        ([kind], _) => Ok((*kind, true)),
        ([], []) => Ok((possible[0], false)),
        ([], _) => {
            let message =
                format!("`{name}` is {}, not {}", listing(there, " and "), listing(possible, " or "));
            Err(Failure::new(ErrorCode::Conflict, message).hint(Some("choose another name")))
        }
        (several, _) => Err(Failure::invalid(format!("`{name}` is {}", listing(several, " and ")))
            .hint(Some("--kind says which one is meant"))),
    }
}

/// As in "a counter and a set".
fn listing(kinds: &[Kind], between: &str) -> String {
    let named = |kind: &Kind| match kind {
        Kind::Lww | Kind::Mv => format!("a register ({kind})"),
        _ => format!("a {kind}"),
    };
    kinds.iter().map(named).collect::<Vec<_>>().join(between)
}

fn bytes(payload: &Payload) -> Result<Bytes, Failure> {
    payload.to_bytes().map(|(bytes, _)| bytes).map_err(Failure::invalid)
}

fn all_bytes(payloads: &[Payload]) -> Result<Vec<Bytes>, Failure> {
    payloads.iter().map(bytes).collect()
}

/// A value as clients see it.
pub fn shown(bytes: &Bytes) -> Payload {
    Payload::show(bytes, "")
}

/// What is in an object; `None` if there is nothing.
pub fn content(view: View) -> Option<StateContent> {
    Some(match view {
        View::Lww(value) => StateContent::Value(shown(&value?)),
        View::Mv(values) => StateContent::Values { values: values.iter().map(shown).collect() },
        View::Counter(count) => StateContent::Count { count },
        View::Set(elements) => StateContent::Elements { elements: elements.iter().map(shown).collect() },
        View::Map(fields) => {
            let field = |((field, kind), view): ((String, Kind), View)| {
                Some(StateField { field, kind: kind.to_string(), content: content(view)? })
            };
            StateContent::Fields { fields: fields.into_iter().filter_map(field).collect() }
        }
        _ => return None,
    })
}

/// Bytes of values, elements and names of fields.
pub fn size(view: &View) -> usize {
    match view {
        View::Lww(value) => value.as_ref().map_or(0, Bytes::len),
        View::Mv(values) => values.iter().map(Bytes::len).sum(),
        View::Set(elements) => elements.iter().map(Bytes::len).sum(),
        View::Map(fields) => fields.iter().map(|((field, _), view)| field.len() + size(view)).sum(),
        _ => size_of::<i64>(),
    }
}

#[cfg(test)]
#[path = "state_test.rs"]
mod tests;
