//! The reasons for which a board that enrols in the background has no certificate yet.

use macula_trust::{MeshError, Refused, Ticket};

/// The obstacle to a board's enrolment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EnrolmentWait {
    pub(crate) message: String,
    pub(crate) advice: String,
}

impl EnrolmentWait {
    fn new(awaited: &str, cause: &str, advice: &str) -> Self {
        Self {
            message: format!("this board waits for {awaited} ({cause}), and serves only its own clients"),
            advice: format!("{advice}; it tries again at least every two minutes"),
        }
    }

    /// Describes a server that has not answered, for this `cause`.
    pub(crate) fn for_server(ticket: &Ticket, cause: &str) -> Self {
        let addr = ticket.issuer().addrs.first();
        let port = addr.map_or_else(|| "its port".into(), |addr| format!("port {}", addr.port()));
        let advice = format!(
            "check the uplink, that the server runs, and that its firewall admits UDP and TCP on {port}"
        );
        Self::new("an answer from the server", cause, &advice)
    }

    /// Describes a board that has its certificate, but could not restart for this `cause`.
    pub(crate) fn for_restart(cause: &str) -> Self {
        Self::new("a restart", cause, "it has its certificate, so restart it")
    }

    /// Describes a failed request of the board that asks for `name`.
    pub(crate) fn after(error: &MeshError, ticket: &Ticket, name: &str) -> Self {
        match error {
            MeshError::Unreachable { cause, .. } => Self::for_server(ticket, &cause.to_string()),
            MeshError::Refused(Refused::NameTaken) => {
                let advice = format!(
                    "give it another host name, or run `macula_ctl fleet replace {name}` at the server if it takes \
                     over that site"
                );
                Self::new("a free name", &format!("another site is called `{name}`"), &advice)
            }
            MeshError::Refused(Refused::Unapproved) => {
                let advice = format!("run `macula_ctl fleet approve {name}` at the server");
                Self::new("an approval", "its ticket admits only approved boards", &advice)
            }
            MeshError::Refused(Refused::Used | Refused::Expired | Refused::Withdrawn | Refused::Unknown) => {
                let advice = "run `macula_ctl fleet image > site.toml` at the server, and `macula_ctl fleet join site.toml` \
                              on this board";
                Self::new("a valid ticket", &error.to_string(), advice)
            }
            _ => Self::new("its certificate", &error.to_string(), "check `macula_ctl health` at the server"),
        }
    }
}
