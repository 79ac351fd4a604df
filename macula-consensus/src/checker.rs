//! The linearizability checker of [`macula_checker`].

pub use macula_checker::*;
