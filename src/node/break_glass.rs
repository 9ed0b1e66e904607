//! Loads the hash of the break-glass token from the configuration.
//!
//! The file is read again on SIGHUP, so that an operator who can write it regains access without
//! restarting the node.

use std::sync::Arc;

use oarlock_service::Service;
use oarlock_service::identity::auth::credential::hash_of;
use tokio::signal::unix::{SignalKind, signal};

use crate::config::Config;
use crate::server::Node;

/// Sets the hash, reports each use of the token to the audit log, and reloads the hash on SIGHUP.
///
/// The break-glass token is an emergency credential, whose hash is in the node's configuration.
pub(super) fn install(node: &mut Node, config: &Config) {
    let service = Arc::clone(&node.parts.service);
    let audit = Arc::clone(&node.audit);
    service.on_break_glass(Box::new(move |request| audit.break_glass(request)));
    set_hash(&service, config);

    let config_path = config.source.clone();
    node.tasks.spawn(async move {
        // Without a signal handler, the hash stays as it was at startup.
        let Ok(mut hangup) = signal(SignalKind::hangup()) else { return };
        while hangup.recv().await.is_some() {
            let path = config_path.clone();
            match tokio::task::spawn_blocking(move || Config::load(path.as_deref())).await {
                Ok(Ok(config)) => set_hash(&service, &config),
                Ok(Err(errors)) => tracing::error!(
                    %errors,
                    "cannot reload the configuration; break_glass_hash is unchanged"
                ),
                Err(error) => tracing::error!(%error, "reading the configuration panicked"),
            }
        }
    });
}

/// Passes the configured hash to the service, and logs a warning if it has changed.
fn set_hash(service: &Service, config: &Config) {
    let hash = hash_of(&config.break_glass_hash);
    let has_changed = service.set_break_glass(hash);
    if !has_changed {
        return;
    }
    if hash.is_some() {
        tracing::warn!(
            audit = true,
            "break_glass_hash is set: the break-glass token has all permissions on this node"
        );
    } else {
        tracing::warn!(
            audit = true,
            "break_glass_hash was removed: the break-glass token is no longer accepted"
        );
    }
}
