//! Collects the facts that a node's health is evaluated from.

use macula_diagnostics::Finding;
use macula_diagnostics::health::name::{GATEWAY, MESH, PLUGINS};
use macula_diagnostics::health::{
    CertificateFacts, DuplicateIdentity, Health, HealthFacts, HealthFinding, LayerTasks, ListenerCertificate,
    MeshFacts, TaskCondition, card_wear, lost_contact, network,
};
use macula_diagnostics::probe::runtime::RuntimeProbe;
use macula_diagnostics::probe::{descriptors, host};
use macula_diagnostics::text::count;
use macula_discovery::CutOff;
use macula_membership::MemberState;
use macula_transport::QuicTransport;

use crate::Node;
use crate::data_dir::DataDir;
use crate::node::core::task;
use crate::supervisor::{TaskState, TaskStatus};

impl Node {
    pub(crate) fn health_facts(&self) -> HealthFacts {
        let core = &self.inner.core;
        let probes = &self.inner.runtime_probes;
        let config = self.operator().config();
        let tasks = self.operator().tasks();
        let failed_tasks = tasks.iter().filter(|task| task.state == TaskState::Failed);
        let listen_addr = core.transport.local_addr();
        let handlers = probes.handlers.as_ref().filter(|_| !self.operator().registrations().is_empty());
        let positions = self.network_facts();
        let network_checks = self.has_paths().then(|| network::all(&positions)).into_iter().flatten();
        let usage = self.operator().data_dir().zip(self.operator().usage());
        let components = network_checks
            .chain(self.contact_check())
            .chain(self.platform_checks())
            .chain(self.durable_checks())
            .chain(self.inner.history_checks.lock().clone())
            .chain(self.gateway_checks())
            .chain(self.scope_check())
            .chain(super::site_name::name_check(self))
            .chain(super::scope::duplicate_name_check(self))
            .chain(super::scope::clone_check(self))
            .chain(self.restore_check())
            .chain(super::clock::clock_check(core.durable.clock()))
            .chain(self.plugin_checks())
            .chain(self.config_checks())
            .chain(self.unsaved_restriction_checks())
            .chain(usage.and_then(|(data_dir, usage)| card_wear(data_dir, &usage.disk, usage.period)))
            .chain(self.policy_check());
        let settled = positions.members.iter().filter(|it| it.is_settled && positions.is_routable(it));
        let kademlia = core.directory.as_kademlia();
        let outdated = core.pubsub.outdated_subscribers().into_iter();
        let publishers = core.pubsub.outdated_publishers().into_iter();
        HealthFacts {
            uptime: self.operator().uptime(),
            is_shutting_down: self.operator().is_shutting_down(),
            task_count: tasks.len(),
            failed_tasks: failed_tasks.map(|task| task.name.to_string()).collect(),
            layers: LayerTasks {
                transport: task_condition(&tasks, task::TRANSPORT),
                membership: task_condition(&tasks, task::MEMBERSHIP),
                directory: task_condition(&tasks, task::DIRECTORY),
                pubsub: task_condition(&tasks, task::PUBSUB),
                rpc: task_condition(&tasks, task::RPC),
            },
            duplicate: self.duplicate_identity(),
            listen_addr,
            has_listen_addr: core.transport.as_quic().is_none() || host::has_address(listen_addr),
            mesh: self.mesh_facts(),
            contacts: kademlia
                .map_or(0, |kademlia| usize::try_from(kademlia.metrics().table_size.get()).unwrap_or(0)),
            // A custom directory has no routing table in which members could be missing, and clients are
            // never in one.
            settled_members: kademlia
                .map_or(0, |kademlia| settled.count().min(kademlia.server_count().unwrap_or(usize::MAX))),
            bucket_size: config.routing.k,
            node_delay: probes.node.delay(),
            handler_delay: handlers.map(RuntimeProbe::delay),
            topic_cache_size: config.pubsub.max_cache_size,
            is_topic_cache_thrashing: core.pubsub.is_cache_thrashing(),
            outdated_subscribers: outdated.map(|(id, missed)| (core.naming.display(id), missed)).collect(),
            outdated_publishers: publishers.map(|id| core.naming.display(id)).collect(),
            is_procedure_cache_thrashing: core.rpc.is_cache_thrashing(),
            descriptor_shortage: descriptors::shortage(),
            policy_error: self.operator().policy().trouble,
            components: components.collect(),
            listener_certificates: self.listener_certificates(),
            certificate: self.certificate_facts(),
        }
    }

    pub(crate) fn mesh_facts(&self) -> MeshFacts {
        MeshFacts {
            members: self.members().len(),
            has_joined: self.inner.discovery.has_arrived(),
            has_left: self.operator().has_left(),
            join_failure: self.operator().join_failure().map(|failure| failure.to_string()),
        }
    }

    /// Returns a warning if the node should be hearing from other members, but is not.
    fn contact_check(&self) -> Option<HealthFinding> {
        if let Some(outage) = self.operator().cut_off() {
            return Some(Finding::warning(MESH, outage.to_string(), CutOff::ADVICE));
        }
        let swim = self.inner.core.membership.as_swim()?;
        let silence = swim.silence()?;
        if swim.members_len() > 1 {
            return Some(lost_contact(silence, None));
        }
        // A node that is not trying to rejoin has simply outlived the other members.
        let failure = self.operator().join_failure()?.to_string();
        let has_lost_members = swim.gone().values().any(|state| *state == MemberState::Dead);
        has_lost_members.then(|| lost_contact(silence, Some(failure.as_str())))
    }

    /// Returns the gateway's health checks, if one is attached.
    fn gateway_checks(&self) -> Vec<HealthFinding> {
        let Some(gateway) = self.operator().gateway() else { return Vec::new() };
        let failures = gateway.failures();
        let trouble = |trouble: (String, String)| match failures.contains(&trouble) {
            true => Finding::failure(GATEWAY, trouble.0, trouble.1),
            false => Finding::warning(GATEWAY, trouble.0, trouble.1),
        };
        let mut findings: Vec<HealthFinding> = gateway.troubles().into_iter().map(trouble).collect();
        let open = gateway.open().len();
        if findings.is_empty() && open > 0 {
            findings.push(Finding::ok(GATEWAY, format!("{} open", count(open, "port is", "ports are"))));
        }
        for link in gateway.links().into_iter().filter(|link| link.is_standby) {
            let reason = link.trouble.unwrap_or_default();
            findings.push(Finding::ok(GATEWAY, format!("`{}` is on standby: {reason}", link.name)));
        }
        findings
    }

    fn plugin_checks(&self) -> Vec<HealthFinding> {
        let Some(host) = self.operator().plugins() else { return Vec::new() };
        let warning = |(problem, fix)| Finding::warning(PLUGINS, problem, fix);
        let mut findings: Vec<HealthFinding> = host.problems().into_iter().map(warning).collect();
        let assigned = host.statuses().len();
        if findings.is_empty() && assigned > 0 {
            findings.push(Finding::ok(
                PLUGINS,
                format!("{} assigned", count(assigned, "plugin is", "plugins are")),
            ));
        }
        findings
    }

    fn duplicate_identity(&self) -> Option<DuplicateIdentity> {
        let core = &self.inner.core;
        if let Some(original) = core.transport.as_quic().and_then(QuicTransport::stands_by_for) {
            let key_file = self.operator().config().quic.key_file.clone().or(self
                .inner
                .data
                .as_ref()
                .map(DataDir::key_file));
            return Some(DuplicateIdentity::Standby { original, key_file });
        }
        core.membership
            .as_swim()?
            .rival()
            .map(|rival| DuplicateIdentity::Active { addrs: rival.addrs.clone() })
    }

    /// Loads each configured certificate that an open listener uses.
    fn listener_certificates(&self) -> Vec<ListenerCertificate> {
        let config = self.operator().config();
        let admin = &config.admin;
        let gateway = &config.gateway;
        let is_gateway_open = self.operator().gateway().is_some_and(|listeners| !listeners.open().is_empty());
        // A gateway without its own certificate uses that of the admin listener.
        let uses_admin_certificate = admin.http.is_some() || is_gateway_open && gateway.cert_file.is_none();
        let mut certificates = Vec::new();
        if let Some(chain) = admin.https_cert_file.as_deref().filter(|_| uses_admin_certificate) {
            let status = host::listener_certificate(chain, admin.https_key_file.as_deref());
            certificates.push(ListenerCertificate { key: "admin.https_cert_file", status });
        }
        if let Some(chain) = gateway.cert_file.as_deref().filter(|_| is_gateway_open) {
            let status = host::listener_certificate(chain, gateway.key_file.as_deref());
            certificates.push(ListenerCertificate { key: "gateway.cert_file", status });
        }
        if let Some(chain) = gateway.rsa_cert_file.as_deref().filter(|_| is_gateway_open) {
            let status = host::listener_certificate(chain, gateway.rsa_key_file.as_deref());
            certificates.push(ListenerCertificate { key: "gateway.rsa_cert_file", status });
        }
        certificates
    }

    fn certificate_facts(&self) -> CertificateFacts {
        let Some(transport) = self.inner.core.transport.as_quic() else {
            return CertificateFacts { is_refused: false, health: Health::Healthy };
        };
        let files = &self.inner.credentials;
        let warnings = transport.certificate_warnings();
        let refusal = files.refusal(&warnings, transport);
        let is_refused = refusal.is_some();
        let health = match refusal {
            Some(refusal) if refusal.is_fatal => Health::Unhealthy(refusal.reason),
            Some(refusal) => Health::Degraded(refusal.reason),
            None => files.problem(&warnings).map_or(Health::Healthy, Health::Degraded),
        };
        CertificateFacts { is_refused, health }
    }
}

fn task_condition(tasks: &[TaskStatus], name: &str) -> TaskCondition {
    let Some(status) = tasks.iter().find(|status| &*status.name == name) else {
        return TaskCondition::Stopped;
    };
    let cause = status.last_failure.as_ref().map(ToString::to_string);
    match status.state {
        TaskState::Running => TaskCondition::Running,
        TaskState::Restarting => TaskCondition::Restarting(cause),
        TaskState::Failed => TaskCondition::Failed(cause),
        _ => TaskCondition::Stopped,
    }
}
