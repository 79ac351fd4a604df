//! The node's data directory and admin socket path. See [`macula_config::data_dir`] for the layout.

#[allow(deprecated)]
pub use macula_config::data_dir::Places;
pub use macula_config::data_dir::{BaseDirs, DataDir, DataDirError, SOCKET_PATH_BYTES_MAX, create_private};
pub use macula_transport::file;
