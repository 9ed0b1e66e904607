//! Translates module paths of earlier releases in the `log_level` setting.
//!
//! A log line's target is the path of the module that writes it, and users name these paths in
//! filters such as `info,oarlock_raft::birth=debug`. Such a filter silently stops matching when the
//! module moves. The manual therefore promises only the names of crates, and only a renamed crate
//! needs a new entry here. Releases up to 0.5.0 had no such limit, so their modules are listed too.

/// The modules of the releases that had a single crate, and the crates that they became.
const SINGLE_CRATE: &[(&str, &str)] = &[
    ("oarlock::api", "oarlock_surfaces"),
    ("oarlock::auth", "oarlock_service::identity::auth"),
    ("oarlock::config", "oarlock_node::config"),
    ("oarlock::net", "oarlock_surfaces::net"),
    ("oarlock::node", "oarlock_node"),
    ("oarlock::observe", "oarlock_observe"),
    ("oarlock::raft", "oarlock_raft"),
    ("oarlock::raft::store", "oarlock_storage"),
    ("oarlock::service", "oarlock_service"),
    ("oarlock::tls", "oarlock_tls"),
    ("oarlock::traces", "oarlock_service::traces"),
];

/// The modules of release `0a61229` that have moved, and their current paths.
const MOVED: &[(&str, &str)] = &[
    ("oarlock::cli::commands::serve", "oarlock::cli::commands::node::serve"),
    ("oarlock_node::arrival", "oarlock_node::startup"),
    ("oarlock_node::assembly", "oarlock_node::server"),
    ("oarlock_node::neighbours", "oarlock_node::local_peers"),
    ("oarlock_raft::birth", "oarlock_raft::startup::bootstrap"),
    ("oarlock_raft::join", "oarlock_raft::startup::join"),
    ("oarlock_raft::presence", "oarlock_raft::startup::peer_check"),
    ("oarlock_raft::replicator::accounts", "oarlock_raft::replicator::incarnations"),
    ("oarlock_raft::replicator::agreement", "oarlock_raft::replicator::hash_check"),
    ("oarlock_raft::replicator::leaders", "oarlock_raft::replicator::leader_change_logging"),
    ("oarlock_raft::replicator::lookout", "oarlock_raft::replicator::tick"),
    ("oarlock_raft::transport::contact", "oarlock_raft::transport::reachability"),
    ("oarlock_raft::transport::inbound", "oarlock_raft::transport::server"),
    ("oarlock_raft::transport::link", "oarlock_raft::transport::channel"),
    ("oarlock_service::break_glass", "oarlock_service::access::break_glass"),
    ("oarlock_service::called", "oarlock_service::gateway"),
    ("oarlock_service::called::addresses", "oarlock_service::gateway::admin::advertise"),
    ("oarlock_service::called::cancelled", "oarlock_service::gateway::forwarding::cancellation"),
    (
        "oarlock_service::leader::members::moving",
        "oarlock_service::leader::members::address_change",
    ),
    ("oarlock_service::leader::plans", "oarlock_service::leader::freeze_scheduler"),
    ("oarlock_service::traces", "oarlock_service::telemetry::traces"),
    ("oarlock_storage::faults", "oarlock_storage::disk::faults"),
    ("oarlock_storage::machine", "oarlock_storage::state_machine"),
    ("oarlock_storage::reserve", "oarlock_storage::disk::reserve"),
    ("oarlock_storage::sled_trees", "oarlock_storage::state_store::sled_kv"),
    ("oarlock_storage::snapshots", "oarlock_storage::snapshot::store"),
    ("oarlock_storage::start", "oarlock_storage::state_machine::recovery"),
    ("oarlock_storage::tree_threads", "oarlock_storage::state_store::watchdog"),
    ("oarlock_storage::view_dirs", "oarlock_storage::state_store::generations"),
    ("oarlock_storage::writer", "oarlock_storage::state_machine::flusher"),
    ("oarlock_storage::writer_thread", "oarlock_storage::state_store::flusher_thread"),
    ("oarlock_surfaces", "oarlock_protocols"),
    ("oarlock_surfaces::http::calls", "oarlock_protocols::http::handlers"),
    ("oarlock_surfaces::net::client", "oarlock_protocols::net::disconnect"),
    ("oarlock_surfaces::net::surface", "oarlock_protocols::net::protocol"),
];

/// The modules of release `dfcfce9` that have moved, and their current paths. A module that was
/// split has an entry for each part.
const MOVED_LATER: &[(&str, &str)] = &[
    ("oarlock_node::client_sockets", "oarlock_node::run"),
    ("oarlock_node::process", "oarlock_node::run"),
    ("oarlock_protocols::net::listener", "oarlock_protocols::net::listener"),
    ("oarlock_protocols::net::listener", "oarlock_protocols::net::tcp"),
    ("oarlock_raft::transport::admission", "oarlock_raft::transport::verification"),
    ("oarlock_service::accounts", "oarlock_service::identity::accounts"),
    ("oarlock_service::gateway::advertise", "oarlock_service::gateway::admin::advertise"),
    (
        "oarlock_service::gateway::cancellation",
        "oarlock_service::gateway::forwarding::cancellation",
    ),
    ("oarlock_service::gateway::work_pool::threads", "oarlock_service::gateway::work_pool::cpu"),
    ("oarlock_service::leader::identities", "oarlock_service::leader::identity::identities"),
    ("oarlock_service::leader::issuers", "oarlock_service::leader::identity::issuers"),
    ("oarlock_service::leader::key_refresh", "oarlock_service::leader::identity::key_refresh"),
    ("oarlock_service::leader::tokens", "oarlock_service::leader::identity::tokens"),
];

/// Returns the filter with the current path for each target.
pub(super) fn with_current_targets(filter: &str) -> String {
    let mut directives: Vec<String> = filter.split(',').map(str::to_owned).collect();
    // The tables apply in the order of the releases, because a module may have moved twice.
    for table in [SINGLE_CRATE, MOVED, MOVED_LATER] {
        directives =
            directives.iter().flat_map(|directive| rename_target(directive, table)).collect();
    }
    directives.join(",")
}

/// Replaces the longest listed path with which the directive's target starts, and returns a
/// directive for each entry of that path. Only whole path segments match, so an entry for `writer`
/// leaves `writer_thread` alone.
fn rename_target(directive: &str, table: &[(&str, &str)]) -> Vec<String> {
    let mut candidates = Vec::new();
    for (former, current) in table {
        if let Some(rest) = directive.trim_start().strip_prefix(former)
            && !rest.starts_with(|next: char| next.is_alphanumeric() || next == '_')
        {
            candidates.push((current, rest));
        }
    }

    // The longest path leaves the shortest rest.
    let Some(shortest) = candidates.iter().map(|(_, rest)| rest.len()).min() else {
        return vec![directive.to_owned()];
    };
    candidates.retain(|(_, rest)| rest.len() == shortest);
    candidates.iter().map(|(current, rest)| format!("{current}{rest}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_of_earlier_releases_get_the_current_targets() {
        for (former, current) in [
            ("error,oarlock::raft=info", "error,oarlock_raft=info"),
            ("oarlock::raft::store::log=debug", "oarlock_storage::log=debug"),
            ("oarlock::net::client=debug", "oarlock_protocols::net::disconnect=debug"),
            ("oarlock_surfaces::redis", "oarlock_protocols::redis"),
            ("oarlock_raft::birth[{peer}]=off", "oarlock_raft::startup::bootstrap[{peer}]=off"),
            ("oarlock::cli=warn,openraft=warn", "oarlock::cli=warn,openraft=warn"),
            (
                "warn,oarlock_service::leader::tokens=info",
                "warn,oarlock_service::leader::identity::tokens=info",
            ),
            ("oarlock_service::accounts::account", "oarlock_service::identity::accounts::account"),
            (
                "oarlock::net::listener=off",
                "oarlock_protocols::net::listener=off,oarlock_protocols::net::tcp=off",
            ),
        ] {
            assert_eq!(with_current_targets(former), current);
        }
    }

    #[test]
    fn no_entry_rewrites_the_result_of_another() {
        for (former, current) in MOVED {
            assert_eq!(with_current_targets(former), *current);
            assert_eq!(with_current_targets(current), *current);
        }
    }
}
