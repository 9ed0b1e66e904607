//! Finds members that live where a configured one did.
//!
//! A machine that lost its disk joins again under a new id, while the lists `members` of the others
//! may still have its old one: in Kubernetes they never change. A node that looks for the old id
//! is refused, and learns from the refusal which node answers. So it can ask that one.

use std::io;

use oarlock_service::call::NodeId;
use oarlock_storage::types::Member;

use crate::transport::Peers;
use crate::transport::wire::ProbeReply;

/// Probes a configured member, or the one that runs at its address by now.
pub(crate) async fn probe(peers: &Peers, listed: NodeId) -> io::Result<ProbeReply> {
    let error = match peers.probe(listed).await {
        Err(error) => error,
        reply => return reply,
    };
    let Some(other) = find(peers, listed, &error) else { return Err(error) };
    // Without an identity it is about to join a cluster, and forms none.
    let reply = peers.probe(other).await?;
    if reply.identity.is_some() { Ok(reply) } else { Err(error) }
}

/// Returns the id of the node that answered at the address of a configured member, which has another
/// one. Calls to that id go to the same address from then on. `error` is that of a call to the
/// configured id.
pub(crate) fn find(peers: &Peers, listed: NodeId, error: &io::Error) -> Option<NodeId> {
    let first_members = &peers.local.first_members;
    let found = answering(error, listed).filter(|id| *id != peers.local.node_id)?;
    if first_members.iter().any(|(id, _)| *id == found) {
        return None;
    }
    let (_, address) = first_members.iter().find(|(id, _)| *id == listed)?;
    let member = Member { peer_address: address.clone(), ..Member::default() };
    peers.set_members([(found, &member)].into_iter());
    Some(found)
}

/// The id of the node that answered a call for another one, from the refusal of that node or the
/// complaint about its certificate.
fn answering(error: &io::Error, wanted: NodeId) -> Option<NodeId> {
    let text = error.to_string();
    if let Some((_, id)) = text.rsplit_once("this is node ") {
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
    fn a_refusal_and_a_certificate_tell_who_is_there() {
        let refused = "10.0.0.2:7401: it refused this node: it looks for node 2, this is node 14";
        assert_eq!(answering(&io::Error::other(refused), 2), Some(14));
        let expected = ServerName::try_from("node-2.locks.oarlock").expect("a name");
        let presented = ["node-14.locks.oarlock", "localhost"];
        let presented = presented.map(|name| format!("DnsName(\"{name}\")")).to_vec();
        let problem = CertificateError::NotValidForNameContext { expected, presented };
        let error = io::Error::other(rustls::Error::InvalidCertificate(problem));
        assert_eq!(answering(&io::Error::other(explain(&error)), 2), Some(14));
        for other in ["Connection refused", "node 2 is not part of a cluster yet"] {
            assert_eq!(answering(&io::Error::other(other), 2), None);
        }
    }
}
