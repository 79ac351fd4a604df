//! Certificate authority, tickets, revocation and access policy for the Macula mesh.

mod ticket;

pub use ticket::{Ticket, TicketTextError};
