//! Clients for the tests of several protocols: a single one, and the crowd of a busy node.

use oarlock_service::gateway::pipelines::{PipelineWindow, WindowShare};
use oarlock_service::pause_detector::Checkpoint;

use super::connections::ConnectionSlot;
use super::protocol::Peer;
use super::slow_reader::WriteTimeoutMode;

/// Returns a client on loopback, without a certificate.
pub(crate) fn peer() -> Peer {
    Peer {
        address: "127.0.0.1:5".parse().expect("the address parses"),
        local_address: None,
        certificate: None,
        slot: ConnectionSlot::default(),
        write_timeout: WriteTimeoutMode::default(),
        connected_after: Checkpoint::default(),
    }
}

/// Fills the window with connections that have this many commands in flight each.
pub(crate) fn crowd(window: &PipelineWindow, commands_each: usize) -> Vec<WindowShare<'_>> {
    let mut shares = Vec::new();
    loop {
        let mut share = window.share();
        (0..commands_each).for_each(|_| share.add_command());
        let is_full = !share.has_room();
        shares.push(share);
        if is_full {
            return shares;
        }
    }
}
