//! Mounts the protocols of other lock systems that the `surfaces` setting enables on `api_address`.

use std::sync::Arc;

use oarlock_protocols::http::MountedProtocols;
use oarlock_protocols::lockgate::Lockgate;
use oarlock_protocols::net::http::HttpProtocol;
use oarlock_protocols::terraform::Terraform;
use oarlock_protocols::tracker::Tracker;
use oarlock_raft::clock;
use oarlock_raft::replicator::RaftReplicator;
use oarlock_service::Service;

use crate::config::{Config, Protocol};

pub(super) fn mount(config: &Config, service: &Arc<Service<RaftReplicator>>) -> MountedProtocols {
    let open = |protocol: &Protocol| -> Box<dyn HttpProtocol> {
        let service = Arc::clone(service);
        match protocol {
            Protocol::Lockgate => Box::new(Lockgate::new(service)),
            Protocol::Werf => Box::new(Lockgate::of_werf(service)),
            Protocol::Tracker => Box::new(Tracker::new(service, clock::wall_ms)),
            Protocol::Terraform => Box::new(Terraform::new(service)),
        }
    };
    config.surfaces.iter().map(open).collect()
}
