//! Predicts the effect of a policy on the persistent MQTT sessions of the whole mesh.

use std::collections::BTreeSet;

use macula_proto::NodeId;
use macula_stream::GATEWAY_SUBSCRIPTION;

use super::{Preview, listed, rule};
use crate::Operator;
use crate::authorization::{Policy, Principal, Right};
use crate::gateway::{ClientAction, ClientDetails, ClientRequest};

/// The effect of a policy on persistent MQTT sessions.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct SessionEffects {
    /// A description of the sessions that would lose a subscription, with its queued messages.
    pub disruption: Option<String>,
    /// Descriptions of the sessions that would keep only some topics, and of the gateways that could not be checked.
    pub warnings: Vec<String>,
}

#[derive(Default)]
struct AffectedSessions {
    stopped: BTreeSet<String>,
    narrowed: BTreeSet<String>,
}

impl Operator<'_> {
    /// Asks all gateways for their persistent sessions, and checks those against `policy`.
    pub async fn session_effects(self, policy: &Policy) -> SessionEffects {
        let request = ClientRequest::new(ClientAction::List { subscriptions_max: u32::MAX as usize });
        let listing = async { self.gateway()?.request_clients(None, request).await };
        let gateways =
            macula_transport::runtime::anywhere(listing).await.map(|it| it.gateways).unwrap_or_default();

        // The backlogs also show the gateways that have been offline for long.
        let mut unchecked = BTreeSet::new();
        for backlog in self.node.inner.core.durable.backlogs() {
            if backlog.name == GATEWAY_SUBSCRIPTION && !backlog.patterns.is_empty() {
                unchecked.insert(backlog.owner.short().to_string());
            }
        }
        let preview = Preview::new(self, policy);
        let current = self.policy().policy.map(|policy| Preview::new(self, &policy));
        let mut affected = AffectedSessions::default();
        for (gateway, clients) in gateways {
            let label = gateway.short().to_string();
            let Ok(clients) = clients else {
                unchecked.insert(label);
                continue;
            };
            unchecked.remove(&label);
            for client in clients.iter().filter(|it| it.session_expiry_secs.is_some_and(|secs| secs > 0)) {
                affected.check(&preview, current.as_ref(), gateway, client);
            }
        }

        let describe = |text: &str, names: &BTreeSet<String>| {
            (!names.is_empty()).then(|| self.with_names(&format!("{text}: {}", listed(names))))
        };
        let loss = "persistent sessions would lose topics, and the messages queued for those";
        let unknown = "persistent sessions lose the queued messages that the policy forbids, and these gateways could not be checked";
        let mut effects =
            SessionEffects { disruption: describe(loss, &affected.stopped), warnings: Vec::new() };
        effects.warnings.extend(describe(loss, &affected.narrowed));
        effects.warnings.extend(describe(unknown, &unchecked));
        effects
    }
}

impl AffectedSessions {
    /// Adds the MQTT subscriptions of one client, except those that the `current` policy forbids already.
    fn check(
        &mut self,
        preview: &Preview<'_>,
        current: Option<&Preview<'_>>,
        gateway: NodeId,
        client: &ClientDetails,
    ) {
        let user = Principal::User(client.user.clone());
        let who = user.clone().with_client(&client.client).unwrap_or(user);
        for subscription in client.subscriptions.iter().filter(|it| it.filter.is_some()) {
            let pattern = subscription.pattern.as_str();
            let allows_some =
                |policy: &Preview<'_>| policy.allows_some(&who, &policy.realm, Right::Subscribe, pattern);
            if preview.gate.allows(&who, &preview.realm, Right::Subscribe, pattern)
                || !current.is_none_or(allows_some)
            {
                continue;
            }
            let sessions = if allows_some(preview) { &mut self.narrowed } else { &mut self.stopped };
            sessions.insert(format!(
                "`{}` of user `{}` at node {} needs {}",
                client.client.escape_debug(),
                client.user.escape_debug(),
                gateway.short(),
                rule(Right::Subscribe, pattern)
            ));
        }
    }
}
