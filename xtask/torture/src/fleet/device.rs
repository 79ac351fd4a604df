//! The MQTT clients of a site.

use std::rc::Rc;

use macula_gateway::testing::probe::{Connect, block, text};

use super::host::Host;
use crate::sessions::history::now;

const SESSION_EXPIRY_SECS: u32 = 86_400;

const SUBSCRIBE: u8 = 0x82;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBACK: u8 = 0x40;

/// Publishes a reading from a persistent session. Returns `None` unless that is acknowledged.
pub(super) async fn send_reading(board: Rc<Host>, takes_commands: bool) -> Option<()> {
    let (stream, exited) = board.connect()?;
    let reading = format!("{} at {:.2?}", board.name, now());
    let exchange = async {
        let mut client = Connect::new("meter").persistent(SESSION_EXPIRY_SECS).to(stream).await;
        client.is_accepted().then_some(())?;
        // The first connection may have ended between creating the session and subscribing.
        let is_subscribed = client.has_session() && !board.readings.borrow().is_empty();
        if takes_commands && !is_subscribed {
            client
                .try_send(SUBSCRIBE, &[vec![0, 1], block(5, &[]), text("command/#"), vec![1]].concat())
                .await
                .ok()?;
            client.bytes().await?;
        }
        let body = [text("meter/hall"), vec![0, 2], block(5, &[]), reading.clone().into_bytes()].concat();
        client.try_send(PUBLISH_QOS_1, &body).await.ok()?;
        client.bytes().await
    };
    let answer = exited.run_until_cancelled(exchange).await??;
    let is_acknowledged = answer[0] == PUBACK && answer.get(4).is_none_or(|reason| *reason < 0x80);
    (is_acknowledged && !exited.is_cancelled()).then(|| board.readings.borrow_mut().push(reading))
}

/// Returns whether the gateway accepts `user` with the password `secret`.
pub(super) async fn signs_in(board: &Host, user: &str) -> bool {
    let Some((stream, _)) = board.connect() else { return false };
    Connect { user: Some(user), ..Connect::new(user) }.to(stream).await.is_accepted()
}
