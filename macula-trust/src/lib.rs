//! Certificate authority, tickets, revocation and access policy for the Macula mesh.
