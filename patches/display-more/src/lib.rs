//! An empty placeholder. `Cargo.toml` explains its purpose.
