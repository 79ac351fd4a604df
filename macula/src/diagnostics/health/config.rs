//! The health check of saved values and remote changes.

use macula_diagnostics::Finding;
use macula_diagnostics::health::HealthFinding;
use macula_diagnostics::health::name::CONFIG;

use crate::Node;

impl Node {
    pub(super) fn config_checks(&self) -> Vec<HealthFinding> {
        let ledger = self.inner.ledger.load();
        let problems = ledger.problems().into_iter();
        let mut findings: Vec<_> =
            problems.map(|it| Finding::warning(CONFIG, it.message, it.advice)).collect();
        if ledger.trial_timeout().is_some() {
            findings
                .push(Finding::ok(CONFIG, format!("a remote change of {} is on trial", ledger.trial_keys())));
        }
        findings
    }
}
