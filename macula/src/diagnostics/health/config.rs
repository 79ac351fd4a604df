//! The health check of saved values, remote changes, edited files and settings without effect.

use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::name::CONFIG;
use macula_diagnostics::{Finding, Severity};
use macula_trust::MeshFiles;

use crate::Node;
use crate::config::Origin;

impl Node {
    pub(super) fn config_checks(&self) -> Vec<HealthFinding> {
        let saved_values = self.inner.saved_values.load();
        let problems = saved_values.problems().into_iter();
        let mut findings: Vec<_> =
            problems.map(|it| Finding::warning(CONFIG, it.message, it.advice)).collect();
        if saved_values.trial_timeout().is_some() {
            findings.push(Finding::ok(
                CONFIG,
                format!("a remote change of {} is on trial", saved_values.trial_keys()),
            ));
        }
        for change in self.operator().config().pending_file_changes() {
            let advice = "run `macula_ctl config check` on the file, and then `macula_ctl restart`";
            findings.push(Finding::warning(CONFIG, change, advice));
        }
        if let Some(error) = self.inner.admin.http_error.lock().clone() {
            let advice = "remove the cause or change `admin.http`; the node keeps trying";
            findings.push(Finding::warning(CONFIG, error, advice));
        }
        findings.extend(ineffective_settings(self));
        // The metrics and the console show a check's last finding.
        let (mut notes, warnings): (Vec<_>, Vec<_>) =
            findings.into_iter().partition(|it| it.severity == Severity::Ok);
        notes.extend(warnings);
        notes
    }
}

/// Lists the settings without effect. One that is merely unused does not degrade the node.
fn ineffective_settings(node: &Node) -> Vec<HealthFinding> {
    let core = &node.inner.core;
    let config = node.operator().config();
    let mut findings = Vec::new();
    for setting in config.ineffective_settings(core.scope.as_ref().map(|own| own.scope.name())) {
        findings.push(match setting.affects_routing {
            true => Finding::warning(CONFIG, setting.message, "correct or remove it, and restart the node"),
            false => Finding::ok(CONFIG, setting.message),
        });
    }
    if config.fleet.monitor
        && config.entry("fleet.sites_may_refuse").is_ok_and(|it| it.origin == Origin::Default)
    {
        let message = "a site's full backlog can stop this node's messages to all sites: `macula_ctl fleet init` \
                       prevents that with `fleet.sites_may_refuse = false`";
        findings.push(Finding::ok(CONFIG, message));
    }
    if config.bootstrap.enrol_in_background
        && config.entry("supervision.partial_start").is_ok_and(|it| it.origin == Origin::Default)
    {
        let message = "a busy port can keep this site offline after a restart: `supervision.partial_start = true` in the \
                       fleet file prevents that";
        findings.push(Finding::ok(CONFIG, message));
    }
    if config.bootstrap.enrol_in_background && has_own_mesh(node) {
        let message = "the node cannot enrol with `bootstrap.ticket`, because it has a mesh of its own";
        let advice = "run `macula_ctl fleet join` with the fleet's site.toml";
        findings.push(Finding::warning(CONFIG, message, advice));
    }
    let is_enrolling = node.inner.discovery.enrolment_wait().is_some();
    if !is_enrolling && core.transport.as_quic().is_some_and(|quic| quic.authorities().is_empty()) {
        let message = |key| format!("`{key}` has no effect in an open mesh");
        if !config.forward.services.is_empty() {
            let advice = "close the mesh; see `macula_ctl mesh --help`";
            findings.push(Finding::warning(CONFIG, message("forward.services"), advice));
        }
        if config.security.policy_from_mesh && node.operator().policy_deployment().is_none() {
            findings.push(Finding::ok(CONFIG, message("security.policy_from_mesh")));
        }
    }
    findings
}

/// Returns whether the node has founded its mesh, and that mesh has not issued the configured ticket.
fn has_own_mesh(node: &Node) -> bool {
    let config = node.operator().config();
    let files = node.operator().data_dir().map(MeshFiles::of);
    config.bootstrap.ticket.as_ref().is_some_and(|ticket| ticket.issuer().id != node.node_id())
        && files.is_some_and(|files| files.used_ticket().is_none() && files.key_version().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::wiring::enrolment_wait::EnrolmentWait;

    #[tokio::test]
    async fn an_unused_setting_neither_degrades_the_node_nor_hides_a_warning() {
        let builder = Node::builder().listen("127.0.0.1:0").set("security.policy_from_mesh", "true");
        let node = builder.start().await.unwrap();
        let severities = || Vec::from_iter(node.config_checks().iter().map(|it| it.severity));
        assert_eq!(severities(), [Severity::Ok]);
        node.operator().set_config("forward.services", "ssh=22").unwrap();
        assert_eq!(severities(), [Severity::Ok, Severity::Warning]);

        node.inner.discovery.wait_for_enrolment(EnrolmentWait::for_restart("it is a test"));
        assert_eq!(severities(), [], "a board that has yet to enrol is not in an open mesh");
    }
}
