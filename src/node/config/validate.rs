//! Validates a configuration, and reports all errors together.

use std::collections::BTreeSet;

use oarlock_core::feature_level::{LEVEL_MIN, UPGRADE_PATHS};
use oarlock_service::telemetry::traces;
use oarlock_text::text;

use crate::config::Config;

/// Returns one message per error.
pub(super) fn problems(config: &Config) -> Vec<String> {
    let mut problems = Vec::new();
    addresses(config, &mut problems);
    certificates(config, &mut problems);
    break_glass_hash(config, &mut problems);
    cluster_name(config, &mut problems);
    members(config, &mut problems);
    timing(config, &mut problems);
    sizes(config, &mut problems);
    feature_level_pin(config, &mut problems);
    tracing_settings(config, &mut problems);
    problems
}

/// Reports a pin that asks for a rollback which this node's first log entry would prevent.
fn feature_level_pin(config: &Config, problems: &mut Vec<String>) {
    let pin = u16::from(config.behaviour_level_max);
    if (1..LEVEL_MIN).contains(&pin) {
        problems.push(format!(
            "behaviour_level_max is {pin}, but this release needs feature level {LEVEL_MIN}, after \
             which no release before 0.6.0 can start; remove the setting or set it to \
             {LEVEL_MIN}. To upgrade a cluster that is below that level, {UPGRADE_PATHS}."
        ));
    }
}

/// Splits `host:port`. Returns `None` if the address has a scheme, a user or a path.
pub(super) fn port_of(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let is_ip_v6 = host.starts_with('[') && host.ends_with(']');
    let has_invalid_character =
        host.contains(|c: char| c.is_whitespace() || matches!(c, '/' | '@'));
    let has_stray_colon = host.contains(':') && !is_ip_v6;
    if host.is_empty() || has_invalid_character || has_stray_colon {
        return None;
    }
    Some((host, port.parse().ok()?))
}

/// Listeners that are disabled if their address is empty.
const OPTIONAL: [&str; 2] = ["admin_address", "redis_address"];

/// Reports listener addresses that are malformed, duplicated, or exposed without TLS.
fn addresses(config: &Config, problems: &mut Vec<String>) {
    let mut listeners = vec![
        ("api_address", &config.api_address, "tls_cert", &config.tls_cert),
        ("admin_address", &config.admin_address, "tls_cert", &config.tls_cert),
        ("redis_address", &config.redis_address, "tls_cert", &config.tls_cert),
        ("peer_address", &config.peer_address, "peer_tls_cert", &config.peer_tls_cert),
    ];
    // An empty address disables an optional listener, so there is nothing to check.
    listeners.retain(|(setting, address, ..)| !address.is_empty() || !OPTIONAL.contains(setting));

    for &(setting, address, tls_setting, certificate) in &listeners {
        if port_of(address).is_none() {
            problems.push(format!("{setting} must be host:port, not {address:?}."));
        } else if !Config::is_loopback(address) && certificate.is_empty() && !config.insecure_bind {
            problems.push(format!(
                "{setting} {address} is reachable from other hosts without TLS; set {tls_setting} \
                 and its key (`oarlock pki` creates them), bind to loopback, or set insecure_bind \
                 = true if the network is private."
            ));
        }
    }

    for name in &config.api_names {
        if !is_host_name(name) {
            problems
                .push(format!("api_names must contain host names without a port, not {name:?}."));
        }
    }

    // `insecure_bind` only allows plaintext. A plaintext peer listener also bypasses
    // authentication, which needs its own consent. A malformed address is already reported above.
    let is_peer_listener_exposed = port_of(&config.peer_address).is_some()
        && !Config::is_loopback(&config.peer_address)
        && config.peer_tls_cert.is_empty();
    if config.auth_required && is_peer_listener_exposed && !config.insecure_peers {
        problems.push(format!(
            "auth_required protects the API, but any host that can reach peer_address {} can act \
             as a node, with all permissions; set peer_tls_cert, peer_tls_key and peer_tls_ca \
             (`oarlock pki` creates them), bind peer_address to loopback, or set insecure_peers = \
             true if only the nodes are on that network.",
            config.peer_address
        ));
    }

    for (index, (setting, address, ..)) in listeners.iter().enumerate() {
        let duplicate = listeners[..index].iter().find(|(_, earlier, ..)| earlier == address);
        if let Some((earlier_setting, ..)) = duplicate {
            problems.push(format!(
                "{earlier_setting} and {setting} are both {address}; each listener needs its own \
                 address."
            ));
        }
    }
}

fn is_host_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

/// Reports TLS settings that lack a setting they depend on, or that are not file paths. An empty
/// value means that a setting is unset.
fn certificates(config: &Config, problems: &mut Vec<String>) {
    for (setting, path, other_setting, other_path) in [
        ("tls_cert", &config.tls_cert, "tls_key", &config.tls_key),
        ("peer_tls_cert", &config.peer_tls_cert, "peer_tls_key", &config.peer_tls_key),
        ("peer_tls_cert", &config.peer_tls_cert, "peer_tls_ca", &config.peer_tls_ca),
    ] {
        if path.is_empty() != other_path.is_empty() {
            problems.push(format!("{setting} and {other_setting} must be set together."));
        }
    }

    for (setting, path) in [
        ("tls_cert", &config.tls_cert),
        ("tls_key", &config.tls_key),
        ("tls_client_ca", &config.tls_client_ca),
        ("tls_revoked", &config.tls_revoked),
        ("peer_tls_cert", &config.peer_tls_cert),
        ("peer_tls_key", &config.peer_tls_key),
        ("peer_tls_ca", &config.peer_tls_ca),
        ("peer_tls_revoked", &config.peer_tls_revoked),
    ] {
        // Error messages quote paths, so a pasted private key must not be treated as one.
        if text::is_secret(path) {
            problems.push(format!("{setting} must be a file path, not the contents of the file."));
        }
    }

    if !config.tls_client_ca.is_empty() && config.tls_cert.is_empty() {
        problems
            .push("tls_client_ca requires tls_cert, because client certificates need TLS.".into());
    }

    for (crl_setting, crl_path, ca_setting, ca_path) in [
        ("tls_revoked", &config.tls_revoked, "tls_client_ca", &config.tls_client_ca),
        ("peer_tls_revoked", &config.peer_tls_revoked, "peer_tls_ca", &config.peer_tls_ca),
    ] {
        if !crl_path.is_empty() && ca_path.is_empty() {
            problems.push(format!(
                "{crl_setting} requires {ca_setting}, the CA that signed the revocation list."
            ));
        }
    }
}

fn break_glass_hash(config: &Config, problems: &mut Vec<String>) {
    let hash = &config.break_glass_hash;
    let is_hex = hash.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if !hash.is_empty() && (hash.len() != 64 || !is_hex) {
        problems.push(
            "break_glass_hash must be the 64 hexadecimal digits that `oarlock tokens break-glass` \
             prints, not the token itself."
                .into(),
        );
    }
}

/// The name becomes a label of the DNS name in peer certificates.
fn cluster_name(config: &Config, problems: &mut Vec<String>) {
    let name = config.cluster_name.as_str();
    let has_valid_characters =
        name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    let has_outer_hyphen = name.starts_with('-') || name.ends_with('-');
    if !(1..=40).contains(&name.len()) || !has_valid_characters || has_outer_hyphen {
        problems.push(format!(
            "cluster_name must be 1 to 40 lowercase letters, digits and inner hyphens, not \
             {name:?}."
        ));
    }
}

/// Reports invalid or duplicate ids and addresses, of this node and in `members`. This node need
/// not be listed, because it may be joining an existing cluster.
fn members(config: &Config, problems: &mut Vec<String>) {
    if config.members.is_empty() {
        problems.push(
            "members is empty; list all initial members, or the members of the cluster to join."
                .into(),
        );
    }
    if config.node_id == 0 {
        problems.push("node_id must be at least 1.".into());
    }
    advertised(config, problems);

    let ids: BTreeSet<u64> = config.members.iter().map(|member| member.id).collect();
    if ids.len() != config.members.len() {
        problems.push(
            "two members have the same ID; node IDs must be unique and are never reused.".into(),
        );
    }

    let mut used_addresses = BTreeSet::new();
    for member in &config.members {
        for address in [&member.peer_address, &member.api_address] {
            if port_of(address).is_none() {
                problems.push(format!("member {}: {address:?} is not host:port.", member.id));
            } else if !used_addresses.insert(address) {
                problems.push(format!("member {}: {address} is used twice.", member.id));
            }
        }
    }
}

/// An initial member's advertised addresses must match its entry in `members`.
fn advertised(config: &Config, problems: &mut Vec<String>) {
    // A joining node need not have an entry.
    let own_entry = config.members.iter().find(|member| member.id == config.node_id);
    let listed_api_address = own_entry.map(|member| &member.api_address);
    let listed_peer_address = own_entry.map(|member| &member.peer_address);

    for (setting, address, listed) in [
        ("advertise_api_address", &config.advertise_api_address, listed_api_address),
        ("advertise_peer_address", &config.advertise_peer_address, listed_peer_address),
    ] {
        // The setting is optional.
        if address.is_empty() {
            continue;
        }
        if port_of(address).is_none() {
            problems.push(format!("{setting} must be host:port, not {address:?}."));
        }
        if let Some(listed) = listed
            && listed != address
        {
            problems.push(format!(
                "{setting} {address} differs from this node's address in `members`, {listed}."
            ));
        }
    }
}

/// Reports heartbeat and election timeouts that would make elections needless, contested or slow.
fn timing(config: &Config, problems: &mut Vec<String>) {
    let heartbeat = config.heartbeat_interval_ms;
    let min = config.election_timeout_min_ms;
    let max = config.election_timeout_max_ms;

    if heartbeat == 0 {
        problems.push("heartbeat_interval_ms must be at least 1.".into());
    }
    if heartbeat.saturating_mul(3) > min {
        problems.push(format!(
            "election_timeout_min_ms ({min}) must be at least three times heartbeat_interval_ms \
             ({heartbeat}), or a single lost message could cause an election."
        ));
    }
    if min >= max {
        problems.push(format!(
            "election_timeout_min_ms ({min}) must be below election_timeout_max_ms ({max}), so \
             that two nodes rarely campaign at the same time."
        ));
    }
    // This timeout is also the leader lease, which followers wait out before they replace a leader.
    if max > 60_000 {
        problems.push("election_timeout_max_ms must be at most 60000.".into());
    }
}

/// Reports each size or count that is outside its documented range.
fn sizes(config: &Config, problems: &mut Vec<String>) {
    let segments = 64 * 1024..=1024 * 1024 * 1024;
    let rules = [
        (config.snapshot_log_entries >= 10, "snapshot_log_entries must be at least 10."),
        (
            segments.contains(&config.log_segment_bytes),
            "log_segment_bytes must be between 65536 (64 KiB) and 1073741824 (1 GiB).",
        ),
        (
            config.sled_cache_bytes >= 1024 * 1024,
            "sled_cache_bytes must be at least 1048576 (1 MiB).",
        ),
        (config.reserve_bytes >= 1024 * 1024, "reserve_bytes must be at least 1048576 (1 MiB)."),
        (
            config.audit_bytes_max == 0 || config.audit_bytes_max >= 65_536,
            "audit_bytes_max must be at least 65536 (64 KiB), or 0 for the default.",
        ),
        (
            config.worker_threads <= 1_024,
            "worker_threads must be at most 1024, or 0 for one per core.",
        ),
        (config.connections_max > 0, "connections_max must be at least 1."),
    ];

    for (is_valid, message) in rules {
        if !is_valid {
            problems.push(message.to_owned());
        }
    }
}

fn tracing_settings(config: &Config, problems: &mut Vec<String>) {
    if !config.traces_endpoint.is_empty() {
        problems.extend(traces::problem(&config.traces_endpoint));
    }
    if !(0.0..=1.0).contains(&config.traces_sample_ratio) {
        problems.push("traces_sample_ratio must be between 0.0 (none) and 1.0 (all).".into());
    }
    if config.traces_service_name.is_empty() {
        problems.push("traces_service_name must not be empty; the default is `oarlock`.".into());
    }
}
