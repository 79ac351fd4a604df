//! Sessions of HTTP and WebSocket clients. A client resumes its session by presenting a token.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use macula_gateway_core::client::Client;
use macula_gateway_core::delivery::{Delivery, SendRetained, SessionName, Subscription};
use macula_gateway_core::hub::Hub;
use macula_gateway_core::session::{Attached, Promise, SessionOptions};
use macula_http::{ErrorCode, Failure};
use macula_mqtt::QoS;
use sha2::{Digest as _, Sha256};

use super::request;

/// How long a session is kept after its client disconnects.
pub(super) const SESSION_EXPIRY: Duration = Duration::from_secs(60);

/// Maximum length of a queue group's name, which each of its subscriptions stores.
const GROUP_BYTES_MAX: usize = 1_024;

/// The point from which a client wants to resume its session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResumePoint {
    pub(super) token: String,
    /// Number of the last message that the client has processed.
    pub(super) after: u64,
}

/// A session attached to a connection.
pub(super) struct Session {
    pub(super) token: String,
    pub(super) attached: Arc<Attached>,
    /// Whether an existing session was resumed with its subscriptions.
    pub(super) is_resumed: bool,
}

/// Resumes the client's session, or creates a new one if it has expired.
///
/// `promise` determines when a message counts as delivered. `in_flight_max` limits the number of
/// unacknowledged messages.
pub(super) async fn resume(
    hub: &Hub,
    client: &Arc<Client>,
    resume_point: Option<ResumePoint>,
    promise: Promise,
    in_flight_max: u16,
) -> Result<Session, Failure> {
    let resume_point = resume_point.filter(|resume_point| is_token(&resume_point.token));
    let attach = |token: &str| {
        let name = SessionName { user: client.user().clone(), id: session_id(token).into() };
        let options = SessionOptions {
            starts_clean: false,
            expires_after: SESSION_EXPIRY,
            promise,
            in_flight_max,
            will: None,
        };
        hub.sessions.attach(client, name, options)
    };
    if let Some(ResumePoint { token, after }) = resume_point {
        let (attached, resumed) = attach(&token).await?;
        if resumed.was_there {
            attached.acknowledge_up_to(after);
            client.session_id.get_or_init(|| session_id(&token).into());
            return Ok(Session { token, attached: Arc::new(attached), is_resumed: true });
        }
        // Never reuse the token for a new session. A client that missed the response would resume it without
        // learning of the gap.
        attached.expire_after(Duration::ZERO);
    }
    let token = new_token();
    let (attached, _) = attach(&token).await?;
    client.session_id.get_or_init(|| session_id(&token).into());
    Ok(Session { token, attached: Arc::new(attached), is_resumed: false })
}

/// A subscription with a session of its own, which ends with it.
pub(super) struct SingleSubscription(Arc<Attached>);

impl SingleSubscription {
    pub(super) async fn open(
        hub: &Hub,
        client: &Arc<Client>,
        pattern: &str,
        group: Option<String>,
        retained: bool,
    ) -> Result<Self, Failure> {
        let retained = if retained { SendRetained::Always } else { SendRetained::Never };
        let wanted = subscription(pattern, group, retained)?;
        let session = resume(hub, client, None, Promise::Queued, u16::MAX).await?.attached;
        session.expire_after(Duration::ZERO);
        session.subscribe(wanted).await?;
        Ok(Self(session))
    }

    /// Waits for the next message, and acknowledges it.
    pub(super) async fn next(&self) -> Result<Delivery, Failure> {
        let mut deliveries = Vec::new();
        tokio::select! {
            biased;
            withdrawn = self.0.withdrawn() => return Err(withdrawn.error.into()),
            _ = self.0.next(&mut deliveries, 1) => {}
        }
        let delivery =
            deliveries.pop().ok_or_else(|| Failure::new(ErrorCode::Closed, "the session has ended"))?;
        self.0.acknowledge(delivery.number);
        Ok(delivery)
    }

    /// Returns the number of messages that were dropped since the last call.
    pub(super) fn lost(&self) -> u64 {
        self.0.lost()
    }
}

/// Validates a client's request to subscribe to `pattern`, which may be in any spelling.
pub(super) fn subscription(
    pattern: &str,
    group: Option<String>,
    retained: SendRetained,
) -> Result<Subscription, Failure> {
    if group.is_some() && retained != SendRetained::Never {
        return Err(macula::Error::Subscribe(macula::pubsub::SubscribeError::RetainedInGroup).into());
    }
    if group.as_ref().is_some_and(|group| group.len() > GROUP_BYTES_MAX) {
        return Err(Failure::invalid(format!(
            "the name of a group can have at most {GROUP_BYTES_MAX} bytes"
        )));
    }
    Ok(Subscription {
        pattern: request::pattern(pattern)?,
        group: group.map(Into::into),
        qos: QoS::AtLeastOnce,
        raises_qos: true,
        no_local: false,
        retained,
        keeps_retain_flag: false,
        identifier: None,
    })
}

/// Derives the session id shown in client lists and logs. Showing the token would allow session hijacking.
fn session_id(token: &str) -> String {
    BASE64URL_NOPAD.encode(&Sha256::digest(token)[..16])
}

/// Generates an unguessable 128-bit token.
fn new_token() -> String {
    BASE64URL_NOPAD.encode(&rand::random::<[u8; 16]>())
}

fn is_token(text: &str) -> bool {
    BASE64URL_NOPAD.decode(text.as_bytes()).is_ok_and(|bytes| bytes.len() == 16)
}
