//! The second half of the handshake, in which two nodes apply the [verification
//! rule](super::verification) to each other.
//!
//! ```text
//!  dialer                          listener
//!         -- hello --------------->          cluster id, node id, feature level
//!         <- welcome --------------
//!         -- report -------------->          checks the report, then the process
//!         <- report, or rejection -
//!  checks the report, then the process
//!         -- ping, or `Diverged` ->          remembers the dialer's report after the ping
//! ```
//! Only the node with the longer log can look up the other's commit position, so each side needs
//! the other's verdict before it trusts a report. The listener's verdict is in its response. The
//! dialer accepts by using the connection, whose first ping it sends immediately.
//!
//! A node that is not a member yet has no disk to report on, so its connections skip this half.

use std::io;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::incarnation::Incarnation;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::transport::frame::{self, FrameReader};
use crate::transport::local_node::{LocalNode, REJECTED_BY_PEER, STARTING};
use crate::transport::verification::{
    ConnectionGuard, Contradiction, DurableMark, HelloState, PeerReport,
};
use crate::transport::wire::{
    self, Hello, KIND_REQUEST, KIND_RESPONSE, Request, Response, Welcome,
};

/// The reason for rejecting a peer with another committed history. Part of the peer protocol.
pub(super) const DIVERGED: &str = "the two nodes have committed different entries";

/// The accepted connection, or the reason for rejecting it. There is no guard for a node that is
/// not a member yet.
pub(super) type HandshakeResult<T = Option<ConnectionGuard>> = Result<T, String>;

/// A peer that the listener has accepted, and that has not accepted the listener yet.
pub(super) struct InboundPeer {
    pub(super) guard: ConnectionGuard,
    durable: DurableMark,
}

impl InboundPeer {
    /// Wraps a peer that has no report waiting to be confirmed.
    pub(super) fn without_report(guard: ConnectionGuard) -> Self {
        Self { guard, durable: DurableMark::default() }
    }

    /// Trusts the report of the peer, which has shown that it accepted this node.
    pub(super) fn confirm(&self, local: &LocalNode, peer: NodeId) {
        self.guard.confirm();
        local.verifier.memory.raise(peer, self.durable);
        local.verifier.conflicts.resolve(peer, self.guard.process);
    }
}

/// Returns whether both nodes exchange reports on this connection.
pub(super) fn has_reports(hello: &Hello, welcome: &Welcome) -> bool {
    hello.mark.is_some() && welcome.mark.is_some()
}

/// Runs the dialer's side. The inner error is the reason for a rejection.
///
/// Only the control channel records the incumbent (`sets_incumbent`), because that channel is kept
/// connected to every member.
pub(super) async fn dial(
    local: &LocalNode,
    peer: NodeId,
    sets_incumbent: bool,
    reader: &mut FrameReader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<HandshakeResult> {
    let verifier = &local.verifier;

    let request =
        Request::ReportWithIncarnations(verifier.report(peer), verifier.known_incarnations());
    // Nothing else is in flight during the handshake, so the id does not matter.
    let request_id = 0;
    frame::write_all(writer, &wire::request(request_id, &request)).await?;
    let (report, rejection) = match reader.next::<Response>(KIND_RESPONSE).await?.1 {
        Response::Report(report, rejection) => (report, rejection),
        other => return Err(other.unexpected()),
    };

    // The report adds the incarnation number, which the welcome does not have.
    if sets_incumbent {
        verifier.processes.set_incumbent(peer, report.incarnation);
    }

    // The report of a peer with another history must not be checked: it could make this node exit.
    if rejection.as_deref() == Some(DIVERGED) {
        verifier.conflicts.diverged(peer, report.incarnation.process);
        return Ok(Err(DIVERGED.to_owned()));
    }

    // Check the report even after any other rejection. That is how a stale clone, which the peer
    // rejects as a duplicate, finds out that it has to exit.
    if let Err(reason) = check_report(local, peer, &report) {
        // If this node has the longer log, the peer cannot see the divergence itself.
        if reason == DIVERGED {
            frame::write_all(writer, &wire::request(request_id, &Request::Diverged)).await?;
        }
        return Ok(Err(reason));
    }
    if let Some(reason) = rejection {
        return Ok(Err(format!("{REJECTED_BY_PEER}: {reason}")));
    }

    // Reject the peer if another process already acts as that member. Only a dialer sends the
    // incarnations that it knows, so there are none to check here.
    let guard = match register_process(local, peer, report.incarnation, &[]).await {
        Ok(guard) => guard,
        Err(reason) => return Ok(Err(reason)),
    };

    // Both sides have accepted, so the report can be trusted. Remember what the peer has synced, to
    // detect a later rollback of its disk.
    guard.confirm();
    verifier.memory.raise(peer, report.durable);
    verifier.conflicts.resolve(peer, guard.process);
    Ok(Ok(Some(guard)))
}

/// Runs the listener's side. A node that `is_starting` has not loaded the recorded incarnations
/// yet, so it accepts no peer.
///
/// Each side sends a report on its process and its disk, which exposes a copied or reverted data
/// directory. The inner error is the reason for rejecting the dialer.
pub(super) async fn accept(
    local: &LocalNode,
    peer: NodeId,
    is_starting: bool,
    reader: &mut FrameReader<impl AsyncRead + Unpin>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<HandshakeResult<InboundPeer>> {
    let (id, request) = reader.next::<Request>(KIND_REQUEST).await?;
    let Request::ReportWithIncarnations(report, known_incarnations) = request else {
        return Err(io::Error::other("the peer sent no state report in the handshake"));
    };

    let verdict = match check_report(local, peer, &report) {
        Err(reason) => Err(reason),
        Ok(()) if is_starting => Err(STARTING.to_owned()),
        Ok(()) => register_process(local, peer, report.incarnation, &known_incarnations).await,
    };

    // A rejected dialer gets the report too, because it may show that the dialer has to exit.
    let rejection = verdict.as_ref().err().cloned();
    let response = Response::Report(local.verifier.report(peer), rejection);
    frame::write_all(writer, &wire::response(id, &response)).await?;

    // A rejected dialer closes the connection, after reporting a divergence that only it can see.
    if verdict.is_err()
        && let Ok((_, Request::Diverged)) = reader.next::<Request>(KIND_REQUEST).await
    {
        local.verifier.conflicts.diverged(peer, report.incarnation.process);
    }

    // What the dialer reports as synced (`durable`) is trusted only once it accepts this node too.
    Ok(verdict.map(|guard| InboundPeer { guard, durable: report.durable }))
}

/// Accepts a peer by its hello or welcome, because one of the two nodes is not a member yet.
pub(super) async fn accept_without_reports(
    local: &LocalNode,
    peer: NodeId,
    state: Option<HelloState>,
) -> HandshakeResult {
    // A node that is not a member yet describes neither its process nor its disk.
    let Some(state) = state else { return Ok(None) };

    // Only a report has the incarnation number.
    let incarnation = Incarnation { number: 0, process: state.process };
    let guard = register_process(local, peer, incarnation, &[]).await?;
    Ok(Some(guard))
}

/// Checks a peer's report, which has the peer's durable state and what it remembers of this node's.
/// Rejects this node permanently if a genuine peer proves that its disk was rolled back.
fn check_report(local: &LocalNode, peer: NodeId, report: &PeerReport) -> Result<(), String> {
    let verifier = &local.verifier;
    let process = report.incarnation.process;
    match verifier.check_peer(local.node_id, peer, report) {
        Ok(()) => Ok(()),
        // The committed histories differ. Neither node can tell which one is the copy, so this node
        // only records the conflict for the operator.
        Err(Contradiction::Diverged) => {
            verifier.conflicts.diverged(peer, process);
            Err(DIVERGED.to_owned())
        }
        // The peer remembers a vote, an entry or a restart of this node that its disk lacks.
        Err(Contradiction::RolledBack(reason)) => {
            // Only the process at a member's address can make this node exit. Any other process
            // may be a clone.
            if verifier.processes.is_incumbent(peer, process) {
                local.reject(&reason);
            } else {
                verifier.conflicts.duplicate(peer, process);
            }
            Err(format!(
                "node {peer} has recorded a different state for node {}; one of the two runs on a \
                 copied data directory",
                local.node_id
            ))
        }
    }
}

/// Accepts a connection of the peer's process, unless another process acts as that member.
async fn register_process(
    local: &LocalNode,
    peer: NodeId,
    incarnation: Incarnation,
    known_incarnations: &[(NodeId, Incarnation)],
) -> Result<ConnectionGuard, String> {
    // A node that was rejected permanently must no longer vote or acknowledge entries.
    if local.rejection.reason().is_some() {
        return Err(format!("node {} is stopping", local.node_id));
    }

    // The incarnations that the peer knows can reveal that it belongs to a second cluster, started
    // from copies of the members' data directories.
    let verifier = &local.verifier;
    let own = (local.node_id, verifier.incarnation());
    let guard = verifier.processes.register(peer, incarnation, known_incarnations, own).await;
    if let Some(guard) = guard {
        return Ok(guard);
    }

    // Record the duplicate, so that the operator is alerted if it keeps connecting.
    verifier.conflicts.duplicate(peer, incarnation.process);
    Err(format!(
        "another process is already connected as node {peer}. If one of them runs on a copied data \
         directory, stop the copy, empty its directory, and join it with a join token from \
         `oarlock members add`"
    ))
}
