//! Configuration schema and sources of a Macula node.
