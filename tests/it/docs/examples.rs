//! Checks what the Rust client's example `election` shows to observers. The trials in
//! `tests/clients/examples` check that it protects its work.

use oarlock_client::{Client, Options};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::support::cluster::{Cluster, WAIT_TIMEOUT};

#[expect(dead_code, reason = "its `main` is for people")]
#[path = "../../../src/client/examples/election.rs"]
mod election;

#[test]
fn election_followers_observe_each_leader() {
    let cluster = Cluster::shared();
    let endpoints = cluster.endpoints();
    let client = Client::new(Options { endpoints, ..Options::default() });
    let (seen, mut leaders) = watch::channel(None);
    let following = election::follow(&client, |leader| {
        seen.send_replace(leader.map(str::to_owned));
    });
    let leading = async {
        for address in ["a", "b"] {
            // Once the follower has seen the address, the campaign is canceled, and so resigns.
            tokio::select! {
                rejection = election::campaign(&client, address) => panic!("{rejection}"),
                _ = leaders.wait_for(|leader| leader.as_deref() == Some(address)) => {}
            }
        }
    };
    tokio::runtime::Runtime::new().expect("the runtime starts").block_on(async {
        tokio::select! {
            () = following => panic!("the follower has stopped"),
            result = timeout(WAIT_TIMEOUT, leading) => result.expect("both leaders are observed"),
        }
    });
}
