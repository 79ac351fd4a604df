//! The raw MQTT client, extended to gateways with real listeners.

use macula_gateway::testing::probe::Server;
pub(crate) use macula_gateway::testing::probe::{Connect, Probe, block, text};
use macula_http::Stream;

use crate::support::Gateway;

impl Server for &Gateway {
    async fn dial(self) -> Box<dyn Stream> {
        self.port().dial().await
    }
}
