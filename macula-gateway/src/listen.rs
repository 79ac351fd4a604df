//! TCP listeners that track the configuration.
//!
//! The following cancellation tokens close listeners and connections:
//!
//! ```text
//!   Hub::stop               the gateway shuts down
//!     ├ Client::ended       an operator disconnects the client, or its access is revoked
//!     └ Listener::stop      the listener closes; established connections stay open
//!   Ports::ends             the listener is removed from the configuration; its connections close
//!   Upgrades::end           the HTTP connection under a WebSocket is no longer served
//! ```

mod kind;
mod ports;

pub(crate) use ports::Ports;
