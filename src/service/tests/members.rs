//! Membership changes, including removals that a new leader has to finish.

use oarlock_core::command::{Command, Operation, RecordPrecondition};
use oarlock_core::ids::{RecordKey, RecordValue};

use super::*;
use crate::rpc::messages::{JoinRequest, MembershipRequest, MembershipResponse};

async fn put(service: &Service, under: &str) {
    let key = RecordKey::new(under).expect("the key is valid");
    let value = Some(RecordValue::new(b"1").expect("the value is valid"));
    let command = Command::from(Operation::PutRecord {
        key,
        value,
        precondition: RecordPrecondition::Absent,
    });
    let put = service.replicator.propose(command).await.expect("the proposal commits");
    assert!(matches!(put, Outcome::RecordPut(_)), "{put:?}");
}

fn is_there(service: &Service, under: &str) -> bool {
    let key = RecordKey::new(under).expect("the key is valid");
    service.replicator.with_machine(|machine| machine.cluster_record(&key).is_some())
}

#[tokio::test(start_paused = true)]
async fn new_leader_finishes_interrupted_removal() {
    let (_solo, service) = leader();
    for under in ["leaving/1", "leaving/4", "invite/4"] {
        put(&service, under).await;
    }
    let recorded = async {
        while is_there(&service, "leaving/4") {
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(1), recorded)
        .await
        .expect("the member is recorded in time");
    assert!(is_there(&service, "removed/4") && !is_there(&service, "invite/4"));
    // Node 1 is still a member: its removal was rejected or has not happened yet.
    assert!(is_there(&service, "leaving/1") && !is_there(&service, "removed/1"));
}

#[tokio::test(start_paused = true)]
async fn leaving_record_is_written_before_membership_change() {
    for request in [
        MembershipRequest::Remove { node_id: 1, force: false },
        MembershipRequest::Replace { old: 1, new: 2 },
    ] {
        let (_solo, service) = leader();
        let response =
            service.call(RpcRequest::Members(request), REQUEST_DEADLINE).await.expect("a response");
        // The change is rejected, but the record stays, because another removal may be in progress.
        let rejected =
            matches!(response.body, ResponseBody::Members(MembershipResponse::Rejected(_)));
        assert!(rejected, "{:?}", response.body);
        assert!(is_there(&service, "leaving/1") && !is_there(&service, "removed/1"));
    }
}

#[tokio::test(start_paused = true)]
async fn unused_node_id_is_neither_removed_nor_replaced() {
    let (_solo, service) = leader();
    for node_id in [0, 2, u64::MAX] {
        for request in [
            MembershipRequest::Remove { node_id, force: false },
            MembershipRequest::Replace { old: node_id, new: 1 },
        ] {
            let request = RpcRequest::Members(request);
            let response = service.call(request, REQUEST_DEADLINE).await.expect("a response");
            let ResponseBody::Members(response) = response.body else { panic!("{response:?}") };
            let unknown = MembershipError::NoSuchMember(node_id);
            assert_eq!(response, MembershipResponse::Rejected(unknown));
            assert!(!is_there(&service, &format!("leaving/{node_id}")));
            assert!(!is_there(&service, &format!("removed/{node_id}")));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn join_with_unsafe_address_is_rejected_and_can_be_retried() {
    let (_solo, service) = leader();
    let submit = async |request| {
        let response =
            service.call(RpcRequest::Members(request), REQUEST_DEADLINE).await.expect("a response");
        let ResponseBody::Members(response) = response.body else { panic!("{response:?}") };
        response
    };
    let invite = MembershipRequest::Invite { node_id: None, ttl_ms: 60_000 };
    let MembershipResponse::Invited { token, .. } = submit(invite).await else {
        panic!("expected an invitation")
    };
    let join = |instance_id, peer: &str, api: &str| {
        let (peer_address, api_address) = (peer.to_owned(), api.to_owned());
        MembershipRequest::Join(Box::new(JoinRequest {
            token: token.clone(),
            instance_id,
            peer_address,
            api_address,
        }))
    };
    let (good, inside) = ("node-2:7401", "169.254.169.254:80");
    for (peer, api) in [(good, inside), (inside, good)] {
        let rejected = submit(join(101, peer, api)).await;
        let address = MembershipError::Address(inside.to_owned());
        assert_eq!(rejected, MembershipResponse::Rejected(address));
    }
    // The rejection does not consume the join token.
    let joined = submit(join(102, good, "node-2:7400")).await;
    assert!(matches!(joined, MembershipResponse::Joined(_)), "{joined:?}");
}

#[tokio::test(start_paused = true)]
async fn rejected_retry_of_membership_change_has_unknown_outcome() {
    let pair = follower_of(&[ForwardFailure::BrokenAfter]);
    // The leader of this test rejects a forced removal as busy.
    let remove = || RpcRequest::Members(MembershipRequest::Remove { node_id: 1, force: true });

    let retried = pair.local.call(remove(), REQUEST_DEADLINE).await;
    assert!(matches!(retried, Err(ServiceError::Unknown(_))), "{retried:?}");

    let first = pair.local.call(remove(), REQUEST_DEADLINE).await.expect("a response").body;
    assert!(matches!(first, ResponseBody::Members(MembershipResponse::Rejected(_))), "{first:?}");
}
