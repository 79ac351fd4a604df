//! Expiry times of the registers that are open on this node.

use std::collections::{BTreeMap, BTreeSet};

use macula_proto::UnixMillis;

use super::object::ObjectId;

/// An expiry queue with at most one entry per object.
#[derive(Debug, Default)]
pub(crate) struct Expiries {
    by_time: BTreeSet<(UnixMillis, ObjectId)>,
    by_object: BTreeMap<ObjectId, UnixMillis>,
}

impl Expiries {
    /// Sets an object's expiry time. `None` means that the value does not expire or the object is not open.
    pub(crate) fn set(&mut self, id: &ObjectId, at: Option<UnixMillis>) {
        let before = match at {
            Some(at) => self.by_object.insert(id.clone(), at),
            None => self.by_object.remove(id),
        };
        if before == at {
            return;
        }
        if let Some(before) = before {
            self.by_time.remove(&(before, id.clone()));
        }
        self.by_time.extend(at.map(|at| (at, id.clone())));
    }

    /// Pops the next expired object. Each expiry is reported once.
    pub(crate) fn pop_expired(&mut self, now: UnixMillis) -> Option<ObjectId> {
        let is_expired = self.by_time.first().is_some_and(|(at, _)| *at <= now);
        if is_expired { self.by_time.pop_first().map(|(_, id)| id) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::Kind;

    #[test]
    fn rewritten_value_has_one_expiry_entry() {
        let id = ObjectId { name: "presence".parse().unwrap(), kind: Kind::Lww };
        let mut expiries = Expiries::default();
        (1..100).for_each(|at| expiries.set(&id, Some(UnixMillis(at))));
        assert_eq!((expiries.by_time.len(), expiries.by_object.len()), (1, 1));
        assert_eq!(expiries.pop_expired(UnixMillis(98)), None);
        assert_eq!(expiries.pop_expired(UnixMillis(99)), Some(id.clone()));
        expiries.set(&id, Some(UnixMillis(99)));
        assert_eq!(expiries.pop_expired(UnixMillis(99)), None, "the expiry was already reported");
        expiries.set(&id, Some(UnixMillis(200)));
        expiries.set(&id, None);
        assert!(expiries.by_time.is_empty() && expiries.by_object.is_empty());
    }
}
