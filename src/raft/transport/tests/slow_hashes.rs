//! Tests that a leader compares its state with that of a member in a distant region.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;
use oarlock_core::time::LeaseTime;
use oarlock_service::replicator::Replicator as _;
use oarlock_service::rpc::messages::{ResponseBody, RpcResponse};
use oarlock_storage::identity::Identity;
use oarlock_storage::types::Member;
use tokio::time::{sleep, timeout};

use super::fake::{self, CLUSTER};
use crate::replicator::tests::{Disk, Node};

const ROUND_TRIP: Duration = Duration::from_millis(260);

/// An election timeout that no step reaches, even on a slow host.
const ELECTION_TIMEOUT_MS: u64 = 60_000;

#[tokio::test(flavor = "multi_thread")]
async fn leader_detects_diverged_member_in_distant_region() {
    let disk = Disk::new();
    let leader = Node::start(&disk, ELECTION_TIMEOUT_MS).await;

    // The member reports another hash than the leader has, at each index.
    let identity = Identity { cluster_id: CLUSTER, node_id: 2, ..Identity::default() };
    let member = fake::Node::start_as(2, Some(identity), "127.0.0.1:0").await;
    let machine = leader.machine.clone();
    let report_hashes = move |_, _| {
        let hashes = machine.sums().into_iter().map(|(index, hash)| (index, !hash)).collect();
        let response = RpcResponse { now: LeaseTime(0), body: ResponseBody::StateHashes(hashes) };
        sleep(ROUND_TRIP).map(|()| Ok(response)).boxed()
    };
    assert!(member.handlers.call.set(Box::new(report_hashes)).is_ok());
    member.raft.flow();
    member.run_raft();

    let at = |address: &str| Member { peer_address: address.to_owned(), ..Member::default() };
    let members = BTreeMap::from([(1, at("p1:1")), (2, at(&member.address))]);
    leader.raft.initialize(members).await.expect("a new cluster");

    let detected = async {
        while leader.replicator.status().different() != [2] {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_mins(1), detected).await.expect("the difference is detected");
    leader.stop().await;
}
