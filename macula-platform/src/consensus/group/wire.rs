//! Questions to a group: their frames, and the way to whoever leads it.

pub(crate) mod answer;
pub(crate) mod ask;
pub(crate) mod detour;
pub(crate) mod line;
pub(crate) mod message;
