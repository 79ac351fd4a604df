//! The methods of [`Node`] that have moved to [`Operator`](crate::Operator).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use macula_proto::{Events, Timestamp};
use prometheus_client::registry::Registry;

use crate::authorization::{Explanation, Permission, Policy, PolicyStatus, Principal, Right};
use crate::bootstrap::{SeedEntry, SeedError, TargetStatus};
use crate::config::{Config, ConfigChange, ConfigError, Entry, Raw};
#[cfg(feature = "coordination")]
use crate::coordination::{
    ElectionInfo, ElectionName, GroupId, GroupStatus, LockInfo, LockName, LogInfo, LogName, Manage,
    RealmStatus, Recovered, SessionId, SessionInfo,
};
use crate::diagnostics::{Check, Health, HealthReport, MetricsFormat, NodeEvents};
use crate::directory::{Found, Key, LookupTrace, TableSnapshot};
use crate::error::{Error, JoinError};
use crate::gateway::GatewayHooks;
use crate::membership::{Contact, Member, PeerInfo, Tags};
use crate::mesh::Mesh;
use crate::pubsub::{Publish, RouteInfo, SilentNode, Subscription, SubscriptionInfo, TreeInfo};
use crate::rpc::{CallRequest, ProviderInfo, RegistrationInfo};
#[cfg(feature = "coordination")]
use crate::state::HandoverError;
use crate::supervisor::TaskStatus;
use crate::trace::{Trace, TraceOptions, TracedNode};
use crate::{Answer, Node, NodeId, Realm};

impl Node {
    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn policy(&self) -> PolicyStatus {
        self.operator().policy()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn set_policy(&self, policy: Option<Policy>) {
        self.operator().set_policy(policy);
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn allows(&self, who: &Principal, realm: &Realm, right: Right, names: &str) -> bool {
        self.operator().allows(who, realm, right, names)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn policy_generation(&self) -> u64 {
        self.operator().policy_generation()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn explain(&self, who: &Principal, realm: &Realm, permission: &Permission) -> Explanation {
        self.operator().explain(who, realm, permission)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn providers(&self, procedure: &str) -> Answer<Vec<ProviderInfo>> {
        self.operator().providers(procedure)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn providers_in(&self, realm: Realm, procedure: &str) -> Answer<Vec<ProviderInfo>> {
        self.operator().providers_in(realm, procedure)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn registrations(&self) -> Vec<RegistrationInfo> {
        self.operator().registrations()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn procedure_key(&self, procedure: &str) -> Result<Key, Error> {
        self.operator().procedure_key(procedure)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn check(&self, addr: Option<&str>) -> Answer<Vec<Check>> {
        self.operator().check(addr)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn check_production(&self) -> Answer<Vec<Check>> {
        self.operator().check_production()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `gateway`")]
    #[doc(hidden)]
    pub fn doors(&self) -> Option<&Arc<dyn GatewayHooks>> {
        self.operator().gateway()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `attach_gateway`")]
    #[doc(hidden)]
    pub fn opens_doors(&self, gateway: Arc<dyn GatewayHooks>) -> bool {
        self.operator().attach_gateway(gateway)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `gateway_events`")]
    #[doc(hidden)]
    pub fn door_events(&self) -> Events {
        self.operator().gateway_events()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn events(&self) -> NodeEvents {
        self.operator().events()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn health(&self) -> Health {
        self.operator().health()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub async fn health_report(&self) -> HealthReport {
        self.operator().health_report().await
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn admin_socket(&self) -> &Path {
        self.operator().admin_socket()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn open_admin_socket(&self) -> Option<&Path> {
        self.operator().open_admin_socket()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `attach_admin_socket`")]
    #[doc(hidden)]
    pub fn serves_admin_at(&self, path: PathBuf, close: impl FnOnce() + Send + 'static) -> bool {
        self.operator().attach_admin_socket(path, close)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn mesh(&self) -> Mesh {
        self.operator().mesh()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn metrics(&self) -> String {
        self.operator().metrics()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn metrics_as(&self, format: MetricsFormat) -> String {
        self.operator().metrics_as(format)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn add_metrics(&self, part: &str, register: impl FnOnce(&mut Registry)) {
        self.operator().add_metrics(part, register);
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn names(&self) -> BTreeMap<NodeId, Arc<str>> {
        self.operator().names()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn name_of(&self, id: &NodeId) -> Option<Arc<str>> {
        self.operator().name_of(id)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn is_shutting_down(&self) -> bool {
        self.operator().is_shutting_down()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn contact(&self) -> Contact {
        self.operator().contact()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn realms(&self) -> Vec<Realm> {
        self.operator().realms()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn uptime(&self) -> Duration {
        self.operator().uptime()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn since(&self, moment: Timestamp) -> Duration {
        self.operator().since(moment)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn tasks(&self) -> Vec<TaskStatus> {
        self.operator().tasks()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn kill_task(&self, name: &str) -> bool {
        self.operator().kill_task(name)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn data_dir(&self) -> Option<&Path> {
        self.operator().data_dir()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn join_failure(&self) -> Option<JoinError> {
        self.operator().join_failure()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn has_left(&self) -> bool {
        self.operator().has_left()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn gone_members(&self) -> Vec<Member> {
        self.operator().gone_members()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn peers(&self) -> Vec<PeerInfo> {
        self.operator().peers()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn routing_table(&self) -> Answer<TableSnapshot> {
        self.operator().routing_table()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn lookup(&self, key: Key) -> Answer<(LookupTrace, Found)> {
        self.operator().lookup(key)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn bootstrap_targets(&self) -> Vec<TargetStatus> {
        self.operator().bootstrap_targets()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn seeds(&self) -> Vec<SeedEntry> {
        self.operator().seeds()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn add_seed(&self, addr: &str) -> Result<(), SeedError> {
        self.operator().add_seed(addr)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn remove_seed(&self, addr: &str) -> bool {
        self.operator().remove_seed(addr)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn config(&self) -> Arc<Config> {
        self.operator().config()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn get_config(&self, key: &str) -> Result<Entry, ConfigError> {
        self.operator().get_config(key)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn set_config(&self, key: &str, value: impl Into<Raw>) -> Result<Entry, ConfigError> {
        self.operator().set_config(key, value)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn config_entries(&self) -> Vec<Entry> {
        self.operator().config_entries()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn set_configs<K: AsRef<str>, V: Into<Raw>>(
        &self,
        values: impl IntoIterator<Item = (K, V)>,
    ) -> Result<ConfigChange, ConfigError> {
        self.operator().set_configs(values)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn revert_config(&self, change: ConfigChange) -> Result<(), ConfigError> {
        self.operator().revert_config(change)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn tags(&self) -> Arc<Tags> {
        self.operator().tags()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn set_tags<N, V>(&self, tags: impl IntoIterator<Item = (N, V)>) -> Result<(), ConfigError>
    where
        N: Into<String>,
        V: Into<String>,
    {
        self.operator().set_tags(tags)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn change_tags(&self, set: &Tags, remove: &[String]) -> Result<(), ConfigError> {
        self.operator().change_tags(set, remove)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn silent_subscribers(&self, realm: &Realm, topic: &str) -> Result<Vec<SilentNode>, Error> {
        self.operator().silent_subscribers(realm, topic)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn subscriptions(&self) -> Vec<SubscriptionInfo> {
        self.operator().subscriptions()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn topics(&self) -> Vec<RouteInfo> {
        self.operator().topics()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn trees(&self) -> Vec<TreeInfo> {
        self.operator().trees()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn topic_key(&self, topic: &str) -> Result<Key, Error> {
        self.operator().topic_key(topic)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn survey(&self, realm: Realm) -> Answer<Vec<TracedNode>> {
        self.operator().survey(realm)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `hide_from_traces`")]
    #[doc(hidden)]
    pub fn overlook(&self, subscription: &Subscription) {
        self.operator().hide_from_traces(subscription);
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn trace_publish(&self, message: Publish, options: TraceOptions) -> Answer<Trace> {
        self.operator().trace_publish(message, options)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn trace_call(&self, request: CallRequest, options: TraceOptions) -> Answer<Trace> {
        self.operator().trace_call(request, options)
    }
}

#[cfg(feature = "coordination")]
impl Node {
    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn groups(&self) -> Vec<RealmStatus> {
        self.operator().groups()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `refresh_groups`")]
    #[doc(hidden)]
    pub fn groups_asked(&self) -> Answer<Vec<RealmStatus>> {
        self.operator().refresh_groups()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `has_group_copy`")]
    #[doc(hidden)]
    pub fn has_group_part(&self, realm: &Realm) -> bool {
        self.operator().has_group_copy(realm)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `inactive_group_status`")]
    #[doc(hidden)]
    pub fn group_part_at_rest(&self, realm: &Realm) -> Option<GroupStatus> {
        self.operator().inactive_group_status(realm)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn manage_group(&self, realm: Realm, change: Manage) -> Answer<()> {
        self.operator().manage_group(realm, change)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn abandon_group(&self, realm: Realm) -> Answer<GroupId> {
        self.operator().abandon_group(realm)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn recover_group(&self, realm: Realm, force: bool) -> Answer<Recovered> {
        self.operator().recover_group(realm, force)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn elections(&self, realm: Realm, after: Option<ElectionName>) -> Answer<Vec<ElectionInfo>> {
        self.operator().elections(realm, after)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn locks(&self, realm: Realm, after: Option<LockName>) -> Answer<Vec<LockInfo>> {
        self.operator().locks(realm, after)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn logs(&self, realm: Realm, after: Option<LogName>) -> Answer<Vec<LogInfo>> {
        self.operator().logs(realm, after)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn sessions(&self, realm: Realm, after: Option<SessionId>) -> Answer<Vec<SessionInfo>> {
        self.operator().sessions(realm, after)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn can_vote(&self) -> bool {
        self.operator().can_vote()
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator` and renamed to `group_warning`")]
    #[doc(hidden)]
    pub fn unkept_group(&self, group: &RealmStatus) -> Option<String> {
        self.operator().group_warning(group)
    }

    #[deprecated(since = "0.2.0", note = "moved to `operator`")]
    #[doc(hidden)]
    pub fn handover_failure(&self) -> Option<HandoverError> {
        self.operator().handover_failure()
    }
}
