//! Finds out to which cluster the node at a peer address belongs, without affecting that node.
//!
//! A node of another cluster cannot use an ordinary connection for this. The listener rejects a
//! hello with a foreign cluster id, with its own node id, or with that of a removed member, and
//! the rejection does not name its cluster. A query is therefore a hello with the flag
//! [`QUERIES_CLUSTER`], to which the listener sends its welcome without any check.
//!
//! Releases up to 0.5.0 ignore the flag, so the hello also passes their checks where it can.

use std::io;
use std::time::Duration;

use oarlock_service::rpc::messages::NodeId;
use tokio::time::timeout;

use crate::transport::frame::{self, FramedStream};
use crate::transport::local_node::LocalNode;
use crate::transport::stream::Connector;
use crate::transport::wire::{
    self, HelloReply, KIND_HELLO, KIND_WELCOME, Purpose, QUERIES_CLUSTER,
};

/// Timeout of a query, including the connection.
const QUERY_DEADLINE: Duration = Duration::from_secs(2);

/// An id that no node has.
const NO_NODE: NodeId = 0;

/// What a query has shown about the node at an address.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QueryReply {
    /// The id of the node's cluster, or `None` if it has none yet.
    Cluster(Option<u128>),
    /// The node has the expected certificate, but runs an older release that rejects the id in this
    /// node's certificate.
    CertificateOnly,
}

/// Queries the node `peer_id` at `address`. `own_id` is the id in this node's certificate, if it
/// has one.
pub(crate) async fn query_cluster(
    connector: &dyn Connector,
    own_id: NodeId,
    peer_id: NodeId,
    address: &str,
) -> io::Result<QueryReply> {
    timeout(QUERY_DEADLINE, send_query(connector, own_id, peer_id, address)).await?
}

async fn send_query(
    connector: &dyn Connector,
    own_id: NodeId,
    peer_id: NodeId,
    address: &str,
) -> io::Result<QueryReply> {
    let stream = connector.connect(peer_id, address.to_owned()).await?;
    let uses_tls = stream.certified.is_some();

    // With TLS, the sender must be the node in its certificate. An older release would log a
    // hello from and to its own id as a wrong `node_id` setting, which would mislead its operator.
    let from = if uses_tls { own_id } else { NO_NODE };
    let to = if from == peer_id { NO_NODE } else { peer_id };
    let hello = LocalNode::new(from, Vec::new(), None).hello(to, Purpose::Bootstrap);

    let FramedStream { mut reader, mut writer } =
        FramedStream::new(stream, Purpose::Bootstrap.frame_bytes_max(), QUERY_DEADLINE);
    frame::write_all(&mut writer, &wire::frame(KIND_HELLO, QUERIES_CLUSTER, &hello)).await?;
    let (_, reply) = reader.next::<HelloReply>(KIND_WELCOME).await?;

    match reply {
        Ok(welcome) => Ok(QueryReply::Cluster(welcome.cluster_id)),
        Err(_) if uses_tls => Ok(QueryReply::CertificateOnly),
        Err(reason) => Err(io::Error::other(reason)),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;
    use oarlock_storage::identity::Identity;

    use super::*;
    use crate::transport::stream::Stream;
    use crate::transport::wire::Hello;

    const CLUSTER_ID: u128 = 7;

    /// Connects to node 1 of a release that checks a query like any other hello.
    struct OlderNode {
        uses_tls: bool,
    }

    impl OlderNode {
        async fn serve(stream: Stream) {
            let FramedStream { mut reader, mut writer } =
                FramedStream::new(stream, 1024, QUERY_DEADLINE);
            let (_, hello) = reader.next::<Hello>(KIND_HELLO).await.expect("a hello arrives");

            let identity = Identity { cluster_id: CLUSTER_ID, node_id: 1, ..Identity::default() };
            let node = LocalNode::new(1, Vec::new(), Some(identity));
            let reply = node.check_hello(&hello, None).map(|()| node.welcome());
            assert!(!format!("{reply:?}").contains("check node_id"), "{reply:?}");
            let reply = wire::frame(KIND_WELCOME, 0, &reply);
            frame::write_all(&mut writer, &reply).await.expect("the reply is sent");
        }
    }

    impl Connector for OlderNode {
        fn connect(&self, to: NodeId, _: String) -> BoxFuture<'static, io::Result<Stream>> {
            let certified = self.uses_tls.then_some(to);
            let [near, far] = <[_; 2]>::from(tokio::io::duplex(1024)).map(|end| {
                let (reader, writer) = tokio::io::split(end);
                Stream { reader: Box::new(reader), writer: Box::new(writer), certified }
            });
            tokio::spawn(Self::serve(far));
            Box::pin(async { Ok(near) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn older_node_tells_its_cluster_unless_certificates_have_the_same_id() {
        for (uses_tls, own_id, expected) in [
            (false, 1, QueryReply::Cluster(Some(CLUSTER_ID))),
            (true, 2, QueryReply::Cluster(Some(CLUSTER_ID))),
            (true, 1, QueryReply::CertificateOnly),
        ] {
            let reply = query_cluster(&OlderNode { uses_tls }, own_id, 1, "old:7401").await;
            assert_eq!(reply.expect("the node responds"), expected);
        }
    }
}
