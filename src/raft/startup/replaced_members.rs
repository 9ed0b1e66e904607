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
pub(crate) async fn probe(peers: &Peers, listed: NodeId) -> io::Result<ProbeReply> {
    let error = match peers.probe(listed).await {
        Err(error) => error,
        reply => return reply,
    };
    let Some(other) = find(peers, listed, &error) else { return Err(error) };
    // A node without an identity is about to join a cluster, and takes no part in a bootstrap.
    let reply = peers.probe(other).await?;
    if reply.identity.is_some() { Ok(reply) } else { Err(error) }
}

/// Returns the id of the node that responded at the address of the member `listed`, given the
/// `error` of a request to that member. Registers the address for the returned id.
pub(crate) fn find(peers: &Peers, listed: NodeId, error: &io::Error) -> Option<NodeId> {
    let first_members = &peers.local.first_members;
    let found = responder_id(error, listed).filter(|id| *id != peers.local.node_id)?;
    if first_members.iter().any(|(id, _)| *id == found) {
        return None;
    }
    let (_, address) = first_members.iter().find(|(id, _)| *id == listed)?;
    let member = Member { peer_address: address.clone(), ..Member::default() };
    peers.set_members([(found, &member)].into_iter());
    Some(found)
}

/// Extracts the responder's id from a peer's rejection, or from a TLS error about the name in its
/// certificate.
fn responder_id(error: &io::Error, wanted: NodeId) -> Option<NodeId> {
    let text = error.to_string();
    if let Some((_, id)) = text.rsplit_once(ACTUAL_NODE_ID) {
        return id.parse().ok();
    }
    let names = text.split("node-").skip(1);
    let mut ids = names.filter_map(|name| name.split_once('.')?.0.parse().ok());
    ids.find(|id| *id != wanted)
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
        let expected = ServerName::try_from("node-2.locks.oarlock").expect("a name");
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
