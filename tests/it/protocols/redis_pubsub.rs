//! Tests Redis pub/sub across nodes. Subscriber counts must cover the whole cluster, because some
//! libraries consider a lock acquired when they are the only subscriber of its channel.

use super::redis_client::Client;
use crate::support::cluster::{Cluster, STABLE_LEADER, eventually};

#[test]
fn subscriber_counts_cover_all_nodes() {
    let mut cluster = Cluster::configured(STABLE_LEADER);
    let addresses = [1, 2, 3].map(|id| cluster.enable_redis(id));
    cluster.start_all();
    let mut clients = addresses.map(|address| Client::of(&address));
    clients[1].exchange("SUBSCRIBE turn\r\n", ":1\r\n");
    clients[2].exchange("PSUBSCRIBE tur*\r\n", ":1\r\n");
    let counted = "*2\r\n$4\r\nturn\r\n:1\r\n";
    clients[0].until("PUBSUB NUMSUB turn", counted);
    // `PUBLISH` also counts the pattern subscriber.
    clients[0].until("PUBLISH turn one", ":2\r\n");
    clients[1].exchange("", "$3\r\none\r\n");
    let follower =
        [2, 3].into_iter().find(|id| *id != cluster.leader(None)).expect("a follower exists");
    cluster.pause(follower);
    eventually("the count fails while a node is stopped", || {
        clients[0].reply("PUBSUB NUMSUB turn").starts_with('-').then_some(())
    });
    // Publishing still works while a node is unresponsive.
    clients[0].until("PUBLISH turn two", ":1\r\n");
    cluster.resume(follower);
    clients[0].until("PUBSUB NUMSUB turn", counted);
}
