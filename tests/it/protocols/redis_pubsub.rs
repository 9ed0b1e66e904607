//! Tests Redis pub/sub across nodes. Subscriber counts must cover the whole cluster, because some
//! libraries consider a lock acquired when they are the only subscriber of its channel.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::cluster::{Cluster, STABLE_LEADER, eventually};

/// A raw Redis connection to one node.
struct Client(TcpStream);

impl Client {
    fn of(address: &str) -> Self {
        let stream = TcpStream::connect(address).expect("a node");
        stream.set_read_timeout(Some(Duration::from_mins(1))).expect("a timeout");
        Self(stream)
    }

    /// Sends `commands`, and returns the received data up to and including `end`.
    fn exchange(&mut self, commands: &str, end: &str) -> String {
        self.0.write_all(commands.as_bytes()).expect("it is sent");
        let mut received = String::new();
        while !received.ends_with(end) {
            let mut byte = [0];
            self.0
                .read_exact(&mut byte)
                .unwrap_or_else(|error| panic!("after {received:?}: {error}"));
            received.push(char::from(byte[0]));
        }
        received
    }

    /// Sends one command and returns its reply.
    fn reply(&mut self, command: &str) -> String {
        let end = "$3\r\nend\r\n";
        let received = self.exchange(&format!("{command}\r\nPING end\r\n"), end);
        received.trim_end_matches(end).to_owned()
    }

    /// Retries a command until it returns `reply`. A single count may omit a node that is slow to
    /// respond.
    fn until(&mut self, command: &str, reply: &str) {
        eventually(command, || (self.reply(command) == reply).then_some(()));
    }
}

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
    let follower = [2, 3].into_iter().find(|id| *id != cluster.leader(None)).expect("a follower");
    cluster.pause(follower);
    eventually("the count fails while a node is stopped", || {
        clients[0].reply("PUBSUB NUMSUB turn").starts_with('-').then_some(())
    });
    // Publishing still works while a node is unresponsive.
    clients[0].until("PUBLISH turn two", ":1\r\n");
    cluster.resume(follower);
    clients[0].until("PUBSUB NUMSUB turn", counted);
}
