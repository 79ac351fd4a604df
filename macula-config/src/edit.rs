//! A request to change a node's configuration.

use macula_proto::NodeId;

use crate::Raw;

/// A change of several keys, which `Operator::edit_config` makes atomically.
#[derive(Clone, Debug)]
#[must_use]
pub struct ConfigEdit {
    /// `None` removes the key's saved value.
    pub(crate) values: Vec<(String, Option<Raw>)>,
    pub(crate) is_saved: bool,
    pub(crate) requester: Option<NodeId>,
}

impl ConfigEdit {
    /// Changes live keys until the node stops.
    pub fn set<K: AsRef<str>, V: Into<Raw>>(values: impl IntoIterator<Item = (K, V)>) -> Self {
        let values = values.into_iter().map(|(key, value)| (key.as_ref().to_owned(), Some(value.into())));
        Self { values: values.collect(), is_saved: false, requester: None }
    }

    /// Saves values in the data directory, where they override all other sources of later starts. Live keys also
    /// change at once.
    pub fn save<K: AsRef<str>, V: Into<Raw>>(values: impl IntoIterator<Item = (K, V)>) -> Self {
        Self { is_saved: true, ..Self::set(values) }
    }

    /// Removes saved values. Live keys return at once to the values of the other sources, also from a change that
    /// was not saved.
    pub fn unset<K: AsRef<str>>(keys: impl IntoIterator<Item = K>) -> Self {
        let values = keys.into_iter().map(|key| (key.as_ref().to_owned(), None));
        Self { values: values.collect(), is_saved: true, requester: None }
    }

    /// Adds the keys of `other` to this change, which is saved if either of them is.
    pub fn and(mut self, other: Self) -> Self {
        self.values.extend(other.values);
        self.is_saved |= other.is_saved;
        self
    }

    /// Marks the change as requested by another node. It is then logged, and rolled back unless the operator can still
    /// administer this node. See docs/reference/configuration.md.
    pub fn requested_by(self, node: NodeId) -> Self {
        Self { requester: Some(node), ..self }
    }

    /// Returns whether the values are saved for later starts.
    pub const fn is_saved(&self) -> bool {
        self.is_saved
    }

    /// Returns the node that has [requested](Self::requested_by) the change, unless it is local.
    pub const fn requester(&self) -> Option<NodeId> {
        self.requester
    }

    /// Returns the keys in the order in which they were given.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.values.iter().map(|(key, _)| key.as_str())
    }

    /// Returns the keys that get a value, with that value.
    pub fn assignments(&self) -> impl Iterator<Item = (&str, &Raw)> {
        self.values.iter().filter_map(|(key, raw)| Some((key.as_str(), raw.as_ref()?)))
    }

    /// Moves the change of `key`, if there is one, into an edit of its own.
    pub fn split_off(&mut self, key: &str) -> Option<Self> {
        let (values, others) =
            std::mem::take(&mut self.values).into_iter().partition(|(name, _)| name == key);
        self.values = others;
        Some(Self { values, ..*self }).filter(|edit| !edit.values.is_empty())
    }
}
