//! Sessions of clients by HTTP: each has a token, by which a client that lost its connection finds it again.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use macula_http::Failure;
use sha2::{Digest as _, Sha256};

use crate::client::Client;
use crate::hub::Hub;
use crate::session::{Attached, Promise, SessionName, SessionOptions};

/// How long a session waits for its client.
pub(super) const STAYS: Duration = Duration::from_secs(60);

/// Where a client was when it lost its connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) token: String,
    /// The number of the last message that it is done with.
    pub(super) after: u64,
}

/// A session that a connection has.
pub(super) struct Session {
    pub(super) token: String,
    pub(super) attached: Arc<Attached>,
    /// It was there before, with its subscriptions.
    pub(super) is_resumed: bool,
}

/// Gives a client its session back, or another one if that is over. `promise` says when its messages count as taken, `in_flight_max` how many
/// it gets at most before it confirms one.
pub(super) async fn resume(
    hub: &Hub,
    client: &Arc<Client>,
    place: Option<Place>,
    promise: Promise,
    in_flight_max: u16,
) -> Result<Session, Failure> {
    let place = place.filter(|place| is_token(&place.token));
    let attach = |token: &str| {
        let name = SessionName { user: client.user().clone(), id: session_id(token).into() };
        let options =
            SessionOptions { starts_clean: false, expires_after: STAYS, promise, in_flight_max, will: None };
        hub.sessions.attach(client, name, options)
    };
    if let Some(Place { token, after }) = place {
        let (attached, resumed) = attach(&token).await?;
        if resumed.was_there {
            attached.taken_up_to(after);
            return Ok(Session { token, attached: Arc::new(attached), is_resumed: true });
        }
        // A new session must not have the old token: a client that missed the answer would resume it and never learn of the gap.
        attached.expire_after(Duration::ZERO);
    }
    let token = new_token();
    let (attached, _) = attach(&token).await?;
    Ok(Session { token, attached: Arc::new(attached), is_resumed: false })
}

/// Derives the id that client lists and logs show. The token itself would let their readers take the session over.
fn session_id(token: &str) -> String {
    BASE64URL_NOPAD.encode(&Sha256::digest(token)[..16])
}

/// Nobody guesses it.
fn new_token() -> String {
    BASE64URL_NOPAD.encode(&rand::random::<[u8; 16]>())
}

fn is_token(text: &str) -> bool {
    BASE64URL_NOPAD.decode(text.as_bytes()).is_ok_and(|bytes| bytes.len() == 16)
}
