//! The members of a mesh, with their states, tags and names.
//!
//! Start with [`Node::members`](crate::Node::members) and
//! [`Node::member_events`](crate::Node::member_events).

pub(crate) mod member_log;
pub(crate) mod names;
pub(crate) mod tags;

pub use macula_membership::{Event, EventError, Incarnation, Member, MemberState, Tags};
pub use macula_proto::Contact;
pub use macula_transport::PeerInfo;

pub use self::names::EventReceiver;
pub use self::tags::{NAME_TAG, claimed_name, configured_tags};
