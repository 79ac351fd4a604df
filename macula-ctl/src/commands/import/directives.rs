//! The directives of mosquitto 2.0 and 2.1: their scopes, and the consequences of not converting them.

use super::directive::Directive;

/// The part of the broker that a directive configures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Global,
    Listener,
    /// A listener if `per_listener_settings` is on, and otherwise the whole broker.
    Security,
    Bridge,
}

const GLOBAL: &str = "allow_duplicate_messages autosave_interval autosave_on_changes check_retain_source \
    clientid_prefixes connection_messages enable_control_api global_max_clients global_max_connections \
    global_plugin include_dir log_dest log_facility log_timestamp log_timestamp_format log_type \
    max_inflight_bytes max_inflight_messages max_keepalive max_packet_size max_queued_bytes \
    max_queued_messages memory_limit message_size_limit packet_buffer_size per_listener_settings \
    persistence persistence_file persistence_location persistent_client_expiration pid_file plugin_load \
    queue_qos0_messages retain_available retain_expiry_interval retained_persistence retry_interval \
    set_tcp_nodelay store_clean_interval sys_interval upgrade_outgoing_qos user websockets_headers_size \
    websockets_log_level";

const LISTENER: &str = "accept_protocol_versions bind_address bind_interface cafile capath certfile \
    ciphers ciphers_tls1.3 crlfile dhparamfile disable_client_cert_date_checks enable_proxy_protocol \
    http_dir keyfile listener listener_allow_anonymous listener_auto_id_prefix max_connections max_qos \
    max_topic_alias max_topic_alias_broker maximum_qos mount_point plugin_use port protocol \
    proxy_protocol_v2_require_tls psk_hint require_certificate socket_domain tls_engine \
    tls_engine_kpass_sha1 tls_keyform tls_version use_identity_as_username use_subject_as_username \
    use_username_as_clientid websockets_origin";

const SECURITY: &str = "acl_file allow_anonymous allow_zero_length_clientid auth_plugin \
    auth_plugin_deny_special_chars auto_id_prefix password_file plugin psk_file";

const BRIDGE: &str = "address addresses cleansession clientid connection idle_timeout keepalive_interval \
    local_cleansession local_clientid local_password local_username notification_topic notifications \
    notifications_local_only password remote_clientid remote_password remote_username restart_timeout \
    round_robin start_type threshold topic try_private username";

/// Returns the scope of a directive, or `None` if it is unknown.
pub(super) fn scope(name: &str) -> Option<Scope> {
    let is_in = |names: &str| names.split(' ').any(|known| known == name);
    if is_in(GLOBAL) || plugin_option(name).is_some() {
        Some(Scope::Global)
    } else if is_in(LISTENER) {
        Some(Scope::Listener)
    } else if is_in(SECURITY) {
        Some(Scope::Security)
    } else {
        (is_in(BRIDGE) || name.starts_with("bridge_")).then_some(Scope::Bridge)
    }
}

pub(super) fn is_security(name: &str) -> bool {
    scope(name) == Some(Scope::Security)
}

/// Returns whether a directive may restrict clients in a way that cannot be converted.
pub(super) fn is_opaque_restriction(name: &str) -> bool {
    is_plugin(name) || name == "clientid_prefixes" || scope(name).is_none()
}

pub(super) fn is_plugin(name: &str) -> bool {
    matches!(name, "auth_plugin" | "plugin" | "global_plugin" | "plugin_use")
}

/// Returns the name under which a plugin receives an option, if the directive is one.
pub(super) fn plugin_option(name: &str) -> Option<&str> {
    name.strip_prefix("auth_opt_").or_else(|| name.strip_prefix("plugin_opt_"))
}

/// Returns whether a directive is one by which Debian's package places mosquitto's own files. No client depends on those.
pub(super) fn is_debian_default(directive: &Directive) -> bool {
    let words: Vec<&str> = directive.words().collect();
    matches!(
        (directive.name.as_str(), &*words),
        ("pid_file", ["/run/mosquitto/mosquitto.pid"])
            | ("persistence_location", ["/var/lib/mosquitto/"])
            | ("log_dest", ["file", "/var/log/mosquitto/mosquitto.log"])
    )
}

/// Describes the effect of ignoring a directive.
pub(super) fn consequence(name: &str) -> &'static str {
    match name {
        _ if is_plugin(name) => {
            "the plugin's users and rules are unknown, so its listeners admit no client. Write a \
             policy if the plugin limited their topics"
        }
        _ if plugin_option(name).is_some() => "plugins are not loaded",
        "plugin_load" | "auth_plugin_deny_special_chars" | "enable_control_api" => "plugins are not loaded",
        "clientid_prefixes" => {
            "client ids cannot be restricted, so no client is admitted. To admit any id, remove this line \
             and import again"
        }
        _ if scope(name).is_none() => {
            "this directive is unknown and may restrict access, so no client is admitted. Correct or \
             remove it and import again"
        }
        "include_dir" => "mosquitto ignores it in an included file, and so does the import",
        "pid_file" | "user" => "the node runs in the foreground, as the user that starts it",
        "connection_messages" | "websockets_log_level" => "`log.level` selects what the node logs",
        _ if name.starts_with("log_") => "the node logs to stderr, as set by `log.level` and `log.format`",
        "persistence" | "retained_persistence" => {
            "the node always stores its data. `--retained` copies retained messages, but not sessions"
        }
        "persistence_file" | "persistence_location" => "the node stores its data in `node.data_dir`",
        "autosave_interval" | "autosave_on_changes" => {
            "the node saves changes as they happen, and retained messages within 15 s"
        }
        "check_retain_source" => "a retained message stays when its publisher loses the right to publish it",
        "retain_available" => "clients may retain messages",
        "max_qos" | "maximum_qos" => "clients may use every QoS",
        "upgrade_outgoing_qos" => "a message is never delivered at a higher QoS than it was published with",
        "max_keepalive" => "clients choose their own keep-alive",
        "max_inflight_bytes" | "max_inflight_messages" => {
            "the gateway sets its own limit on messages in flight"
        }
        "queue_qos0_messages" => "the import applies it to bridges, but not to the sessions of clients",
        "memory_limit" => "`gateway.queue_total_bytes_max` and `state.memory_max` limit memory instead",
        "allow_zero_length_clientid" | "auto_id_prefix" | "listener_auto_id_prefix" => {
            "a client without an id gets one that starts with `auto-`"
        }
        "accept_protocol_versions" => "the listener accepts MQTT 3.1, 3.1.1 and 5",
        "tls_version" | "ciphers" | "ciphers_tls1.3" | "dhparamfile" => {
            "the listener offers TLS 1.2 and 1.3 with forward-secret AEAD ciphers only"
        }
        "psk_file" => "clients cannot use pre-shared keys",
        "http_dir" => "the listener serves no files",
        "bridge_bind_address" => "the operating system chooses the bridge's source address",
        "start_type" | "idle_timeout" | "threshold" => "the bridge is always connected",
        "restart_timeout" | "round_robin" => "the bridge reconnects to one address, at its own intervals",
        _ if name.starts_with("local_") => "a bridge has no local session, user or password",
        _ => "there is no such setting, so the node's own behaviour applies",
    }
}
