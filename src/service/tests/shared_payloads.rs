//! Reads of long payloads at a follower.

use oarlock_core::command::{Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::ids::Payload;
use oarlock_core::query::KeyView;

use super::*;

/// Stores a long payload that consists of one byte, and returns it.
fn store(node: &SingleNode, byte: u8) -> Payload {
    let payload = Payload::new(&[byte; 1_000]).expect("the payload is valid");
    let put = Put {
        lease_id: LeaseId(byte.into()),
        owner: Owner::new("me").expect("the owner is valid"),
        payload: payload.clone(),
        ttl: NewTtl::Never,
    };
    let op =
        TxnOp { name: name(), precondition: Precondition::Anything, mutation: Mutation::Put(put) };
    node.apply(Txn::new(vec![op]).into()).expect("the transaction is applied");
    payload
}

async fn read(service: &Service) -> Payload {
    let keys = service.read_keys(&RequestContext::default(), [name()].into()).await;
    match keys.expect("the leader responds").views.remove(&name()) {
        Some(KeyView::Held { payload, .. }) => payload,
        other => panic!("the key is not held: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn follower_shares_local_payload_only_if_it_equals_that_of_leader() {
    let cluster = follower_of(&[]);
    store(&cluster.leader_node, 1);
    let local = store(&cluster.follower.local, 1);
    assert!(std::ptr::eq(read(&cluster.local).await.as_bytes(), local.as_bytes()));

    let newer = store(&cluster.leader_node, 2);
    assert_eq!(read(&cluster.local).await, newer);
}
