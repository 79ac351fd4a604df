//! Derives the gateway's listeners and origins from its settings.

use crate::GatewaySection;
use crate::schema::field::ListenerKind;
use crate::value::listener::ListenerSetting;
use crate::value::web_origin::normalised;

impl GatewaySection {
    /// Returns the listeners of the keys `http` to `mqtt_ws`, followed by those in `listeners`.
    pub fn all_listeners(&self) -> Vec<ListenerSetting> {
        let single = [
            ("gateway.http", ListenerKind::Http, self.http),
            ("gateway.http_tls", ListenerKind::HttpTls, self.http_tls),
            ("gateway.mqtt", ListenerKind::Mqtt, self.mqtt),
            ("gateway.mqtt_tls", ListenerKind::MqttTls, self.mqtt_tls),
            ("gateway.mqtt_ws", ListenerKind::MqttWebSocket, self.mqtt_ws),
        ];
        let single = single
            .into_iter()
            .filter_map(|(key, kind, addr)| Some(ListenerSetting { key, kind, addr: addr?, methods: None }));
        single.chain(self.listeners.iter().copied()).collect()
    }
}

impl GatewaySection {
    /// Returns whether `gateway.origins` allows the page whose `Origin` header has this value.
    pub fn allows_origin(&self, origin: &str) -> bool {
        let origin = normalised(origin).ok();
        self.origins
            .iter()
            .any(|allowed| allowed == "*" || (origin.is_some() && normalised(allowed).ok() == origin))
    }
}
