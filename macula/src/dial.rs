//! Re-export of the staggered dialer.

pub(crate) use macula_discovery::first_to_answer;
