//! Configuration changes through the admin API. A change is in effect when the response is sent, or it is
//! undone entirely.

use std::net::SocketAddr;

use macula::Node;
use macula::config::{ConfigEdit, ConfigError, Entry};

use crate::AdminError;
use crate::api::ErrorCode;
use crate::failure::Failure;
use crate::http::guarded_router;
use crate::request::Request;

pub(crate) const LOG_LEVEL: &str = "log.level";

const ADMIN_HTTP: &str = "admin.http";
const POLICY_FILE: &str = "security.policy_file";
const TRUSTED_PROXIES: &str = "security.trusted_proxies";
const GATEWAY_PREFIX: &str = "gateway.";

/// The keys that name a certificate and its private key.
const ADMIN_PAIR: [&str; 2] = ["admin.https_cert_file", "admin.https_key_file"];
const GATEWAY_PAIR: [&str; 2] = ["gateway.cert_file", "gateway.key_file"];
const RSA_PAIR: [&str; 2] = ["gateway.rsa_cert_file", "gateway.rsa_key_file"];

/// Changes the keys, and waits until the log and the listeners use the new values.
pub(crate) async fn edit(request: &Request, mut edit: ConfigEdit) -> Result<Vec<Entry>, Failure> {
    let node = &request.node;
    if let Some(remote) = &request.caller.remote {
        edit = edit.requested_by(remote.peer);
    }
    // Deleted sessions cannot be restored, so the gateway enforces nothing until the outcome is known.
    let _deferral = node.operator().gateway().map(|gateway| gateway.defer_revocations());
    // A policy ends subscriptions as soon as it is set, so it comes after all steps that can fail.
    let policy_index = edit.keys().position(|key| key == POLICY_FILE);
    let policy = policy_index.zip(edit.split_off(POLICY_FILE));
    let keys: Vec<&str> = edit.keys().collect();
    let advise = |failure: Failure| match half_of_pair(&keys) {
        Some(advice) => failure.hint(Some(advice.as_str())),
        None => failure,
    };
    let known = gateway_errors(node);
    let change = node.operator().edit_config(&edit).map_err(|error| match error {
        ConfigError::Invalid { key, .. } if names_certificate_or_key(key) => advise(error.into()),
        error => refusal(node, error),
    })?;
    let mut entries = change.entries().to_vec();
    let mut result = apply(request, &keys, &known).await.map_err(advise);
    if result.is_ok()
        && let Some((index, policy)) = policy
    {
        match node.operator().edit_config(&policy) {
            Ok(policy_change) => entries.insert(index.min(entries.len()), policy_change.entries()[0].clone()),
            Err(error) => result = Err(refusal(node, error)),
        }
    }
    if let Err(failure) = result {
        node.operator().revert_config(change)?;
        // If the old values fail too, the listeners keep retrying them.
        let _ = apply(request, &keys, &known).await;
        return Err(failure);
    }
    // A new policy or host name can take rights away.
    request.shared.http_server.streams.recheck();
    Ok(entries)
}

fn refusal(node: &Node, error: ConfigError) -> Failure {
    match error {
        ConfigError::LocalOnly { .. } | ConfigError::ServiceAddition(_) => {
            Failure::new(ErrorCode::Forbidden, error)
        }
        ConfigError::Storage { .. } => Failure::new(ErrorCode::Conflict, error),
        ConfigError::Fixed { key, .. } if can_be_saved_for_later(node, key) => {
            Failure::from(error).hint(Some("add `--save`, and then run `macula_ctl restart`"))
        }
        error => error.into(),
    }
}

fn can_be_saved_for_later(node: &Node, key: &str) -> bool {
    let config = node.operator().config();
    config.check_savable(key).is_ok() && config.entry(key).is_ok_and(|entry| !entry.runtime)
}

fn names_certificate_or_key(key: &str) -> bool {
    ADMIN_PAIR.contains(&key) || GATEWAY_PAIR.contains(&key) || RSA_PAIR.contains(&key)
}

/// Returns advice if a certificate is changed without its private key, or the reverse.
fn half_of_pair(keys: &[&str]) -> Option<String> {
    let mut pairs = [ADMIN_PAIR, GATEWAY_PAIR, RSA_PAIR].into_iter();
    let [chain, key] = pairs.find(|[chain, key]| keys.contains(chain) != keys.contains(key))?;
    Some(format!(
        "change a certificate and its key together, in one command: `macula_ctl config set {chain} FILE {key} FILE`"
    ))
}

/// Applies the changed keys to each affected component, and returns the first failure.
async fn apply(request: &Request, keys: &[&str], known: &[(String, String)]) -> Result<(), Failure> {
    let node = &request.node;
    let shared = &request.shared;
    let is_admin_certificate = keys.iter().any(|key| ADMIN_PAIR.contains(key));
    let mut result = Ok(());
    if keys.contains(&LOG_LEVEL) {
        // Pass the parsed value, which is unquoted and in lower case.
        result = (shared.control.set_log)(&node.operator().config().log.level).map_err(Failure::invalid);
    }
    if keys.contains(&ADMIN_HTTP) {
        result = result
            .and(shared.http_server.change(&|| guarded_router(shared), node).await.map_err(admin_failure));
    }
    if is_admin_certificate {
        result = result.and(shared.http_server.reload_certificate().map_err(admin_failure));
    }
    // The gateway uses the admin port's certificate unless it has its own.
    if is_admin_certificate
        || keys.iter().any(|key| key.starts_with(GATEWAY_PREFIX) || *key == TRUSTED_PROXIES)
    {
        result = result.and(apply_to_gateway(node, keys, known).await);
    }
    result
}

fn admin_failure(error: AdminError) -> Failure {
    let hint = matches!(error, AdminError::Http { .. }).then_some("choose another port");
    Failure::new(ErrorCode::Conflict, error).hint(hint)
}

fn gateway_errors(node: &Node) -> Vec<(String, String)> {
    node.operator().gateway().map(|gateway| gateway.troubles()).unwrap_or_default()
}

/// Reloads the gateway, and fails if the change caused an error. `known` lists its errors from before the
/// change.
async fn apply_to_gateway(node: &Node, keys: &[&str], known: &[(String, String)]) -> Result<(), Failure> {
    let Some(gateway) = node.operator().gateway() else { return Ok(()) };
    // A site must accept its settings while another program has one of its ports.
    let is_tolerated = |error: &str| {
        node.operator().config().supervision.partial_start
            && known.iter().any(|(known, _)| is_same_port_error(known, error))
    };
    let failed = gateway.follow().await.err().filter(|error| !is_tolerated(error));
    // The reload reports each error only once, and the gateway's periodic check may have seen it first.
    let is_caused = |trouble: &(String, String)| {
        let (error, _) = trouble;
        failed.as_ref() == Some(error)
            || keys.iter().any(|key| error.starts_with(&format!("`{key}`")))
            || error.starts_with(&format!("`{GATEWAY_PREFIX}")) && !known.contains(trouble)
    };
    let caused = gateway.troubles().into_iter().filter(|(error, _)| !is_tolerated(error)).find(is_caused);
    match caused.or(failed.map(|error| (error, String::new()))) {
        Some((error, fix)) => {
            Err(Failure::new(ErrorCode::Conflict, error).hint(Some(&*fix).filter(|fix| !fix.is_empty())))
        }
        None => Ok(()),
    }
}

/// Returns whether two errors of the form `KEY: ADDRESS: CAUSE` differ at most in the address's host.
fn is_same_port_error(one: &str, other: &str) -> bool {
    fn parts(error: &str) -> Option<(&str, u16, &str)> {
        let (key, rest) = error.split_once(": ")?;
        let (address, cause) = rest.split_once(": ")?;
        Some((key, address.parse::<SocketAddr>().ok()?.port(), cause))
    }
    parts(one).is_some_and(|one| Some(one) == parts(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_port_is_the_same_error_at_any_address() {
        let is_same = |other| is_same_port_error("`gateway.mqtt`: [::]:1883: in use", other);
        assert!(is_same("`gateway.mqtt`: 0.0.0.0:1883: in use"));
        assert!(!is_same("`gateway.mqtt`: [::]:1884: in use"));
        assert!(!is_same("`gateway.mqtt`: 192.0.2.1:1883: no such address"));
        assert!(!is_same("`gateway.http`: [::]:1883: in use"));
    }
}
