//! Notifies systemd when startup is complete (`Type=notify`).
//!
//! In a rolling restart, the operator stops the next node as soon as this one reports readiness.
//! Startup therefore lasts until the node has caught up with a leader, however long that takes. It
//! completes earlier only if no quorum is running, because the operator must then be able to
//! continue and start the other nodes.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use oarlock_platform::platform;
use oarlock_raft::replicator::RaftReplicator;
use oarlock_service::Service;
use oarlock_service::replicator::ClusterStatus;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Interval between two readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time to wait for readiness before the other nodes are checked. An election completes within it.
const LEADER_WAIT: Duration = Duration::from_secs(5);
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);

/// Returns the notification socket, if systemd started this process and expects a notification.
fn socket() -> Option<std::ffi::OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|path| !path.is_empty())
}

fn report(message: &str) {
    if let Some(socket) = socket()
        && let Err(error) = send(&socket, message)
    {
        tracing::warn!(%error, "cannot notify systemd at NOTIFY_SOCKET");
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => platform().abstract_socket_address(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(CONNECT_DEADLINE))?;
    sender.send_to_addr(message.as_bytes(), &address).map(drop)
}

/// Completes the startup of a node without data. It waits for other nodes, which the operator may
/// start only afterwards.
pub(super) fn report_first_start() {
    report("READY=1\nSTATUS=waiting to join or bootstrap a cluster; see the log");
}

/// Completes the startup when the node is ready or no quorum is running. Returns when it is ready.
/// `serving` is cancelled when the node accepts client connections.
pub(super) async fn report_start(
    service: Arc<Service>,
    replicator: Arc<RaftReplicator>,
    serving: CancellationToken,
) {
    // Without a notification socket, no service manager waits for a report.
    if socket().is_none() {
        return;
    }

    report("STATUS=waiting for a leader");
    // In a rolling restart, `READY=1` lets the operator stop the next node. It is therefore
    // withheld while a quorum is running and this node has not caught up.
    while timeout(LEADER_WAIT, wait_until_ready(&service, &serving)).await.is_err() {
        let has_leader_contact = replicator.contact_age().is_some_and(|age| age < LEADER_WAIT);
        let message = if has_leader_contact {
            "STATUS=catching up with the leader"
        } else if is_quorum_listening(&service.status()).await {
            "STATUS=a quorum of nodes is running, but this node cannot reach a leader; see the log"
        } else {
            // The operator may start the other nodes only after this startup has completed.
            "READY=1\nSTATUS=waiting for a quorum; start the other nodes"
        };
        report(message);
    }
    report("READY=1\nSTATUS=ready, and caught up with the leader");
}

async fn wait_until_ready(service: &Service, serving: &CancellationToken) {
    serving.cancelled().await;
    while service.readiness().is_err() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether a majority of the voters, including this node, accept peer connections.
async fn is_quorum_listening(status: &ClusterStatus) -> bool {
    let voters = status.members.iter().filter(|member| member.voter);
    let results = join_all(voters.map(async |voter| {
        let connecting = timeout(CONNECT_DEADLINE, TcpStream::connect(&voter.peer_address));
        voter.id == status.node_id || matches!(connecting.await, Ok(Ok(_)))
    }))
    .await;

    let listening_count = results.iter().filter(|is_listening| **is_listening).count();
    2 * listening_count > results.len()
}
