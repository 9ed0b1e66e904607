//! Finds a member that runs at a configured address under a new id.
//!
//! A host that lost its disk rejoins under a new id, but the `members` setting may still list its
//! old id. In Kubernetes that list never changes. A connection for the old id is rejected, and the
//! rejection names the node that responded. The caller can then retry with that id.

use std::io;

use oarlock_service::rpc::messages::NodeId;
use oarlock_storage::types::Member;

use crate::transport::Peers;
use crate::transport::local_node::ACTUAL_NODE_ID;
use crate::transport::wire::ProbeReply;

/// Probes a configured member, or the member that has replaced it at its address.
pub(crate) async fn probe(
    peers: &Peers,
    listed_id: NodeId,
    is_restore: bool,
) -> io::Result<ProbeReply> {
    let error = match peers.probe(listed_id).await {
        Ok(reply) => return Ok(reply),
        Err(error) => error,
    };
    let Some(replacement_id) = find(peers, listed_id, &error) else { return Err(error) };

    // A node without an identity is about to join a cluster, and takes no part in a bootstrap. For
    // a restore, however, the operator has emptied the replacement like all other nodes.
    let reply = peers.probe(replacement_id).await?;
    if reply.identity.is_some() || is_restore { Ok(reply) } else { Err(error) }
}

/// Returns the id of the node that has replaced the member `listed_id` at its address, if the
/// `error` of a request to that member names one. Registers the address for the returned id.
pub(crate) fn find(peers: &Peers, listed_id: NodeId, error: &io::Error) -> Option<NodeId> {
    let responder_id = responder_id(error, listed_id)?;

    // This node is no peer, and another listed member keeps the address that is listed for it.
    let local = &peers.local;
    if responder_id == local.node_id || local.configured_address(responder_id).is_some() {
        return None;
    }

    let peer_address = local.configured_address(listed_id)?.to_owned();
    let member = Member { peer_address, ..Member::default() };
    peers.set_members([(responder_id, &member)].into_iter());
    Some(responder_id)
}

/// Extracts the responder's id from a peer's rejection, or from a TLS error about the name in its
/// certificate.
pub(super) fn responder_id(error: &io::Error, expected_id: NodeId) -> Option<NodeId> {
    let message = error.to_string();
    if let Some((_, id)) = message.rsplit_once(ACTUAL_NODE_ID) {
        return id.parse().ok();
    }

    // A TLS error has both the expected and the presented name, as in `node-2.locks.oarlock`.
    for name in message.split("node-").skip(1) {
        if let Some((id, _)) = name.split_once('.')
            && let Ok(id) = id.parse::<NodeId>()
            && id != expected_id
        {
            return Some(id);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use oarlock_tls::explain::explain;
    use rustls::CertificateError;
    use rustls::pki_types::ServerName;

    use super::*;

    #[test]
    fn responder_id_is_parsed_from_rejection_and_certificate_error() {
        let rejection = "10.0.0.2:7401: it refused this node: it looks for node 2, this is node 14";
        assert_eq!(responder_id(&io::Error::other(rejection), 2), Some(14));
        let expected =
            ServerName::try_from("node-2.locks.oarlock").expect("the server name is valid");
        let presented = ["node-14.locks.oarlock", "localhost"];
        let presented = presented.map(|name| format!("DnsName(\"{name}\")")).to_vec();
        let problem = CertificateError::NotValidForNameContext { expected, presented };
        let error = io::Error::other(rustls::Error::InvalidCertificate(problem));
        assert_eq!(responder_id(&io::Error::other(explain(&error)), 2), Some(14));
        for other in ["Connection refused", "node 2 is not part of a cluster yet"] {
            assert_eq!(responder_id(&io::Error::other(other), 2), None);
        }
    }
}
