//! The size and capacity of a collection, with which tests check the bounds of the state machine.

/// Size and capacity of a bounded collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queue {
    /// Name of the collection.
    pub name: &'static str,
    /// Current number of elements.
    pub len: usize,
    /// Maximum number of elements.
    pub max: usize,
}
