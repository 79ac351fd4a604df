//! The reasons for which a node refuses a fleet file or its part of one.

/// An error from storing a fleet file at a server, or from applying an assignment at a site.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FleetError {
    /// The file is not valid.
    #[error("{0}")]
    Invalid(String),
    /// The node is not a server.
    #[error("this node does not hold its mesh's key")]
    NotServer,
    /// The node's state or its disk prevents the change.
    #[error("{0}")]
    Conflict(String),
}
