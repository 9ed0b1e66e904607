//! Failure reports and releases of kept leases, under lost responses and between identities.

use oarlock_core::command::{Failure, ReleaseKept, ReportFailure};
use oarlock_core::ids::AccountId;
use oarlock_core::outcome::FailedLease;

use super::cancellation::{cancel_during_election, is_held};
use super::permissions::enable_auth;
use super::*;
use crate::rpc::command_info::CommandInfo;

fn keep(lease_id: u128) -> Command {
    Command::from(ReportFailure {
        lease_ids: vec![LeaseId(lease_id)],
        failure: Failure::Failed,
        reason: Reason::new("exit code 3").expect("the reason is valid"),
        keeps_locks: true,
    })
}

fn release_kept(identity: Option<AccountId>) -> RpcRequest {
    RpcRequest::Propose(ReleaseKept { name: name(), identity, request_id: RequestId(7) }.into())
}

#[tokio::test(start_paused = true)]
async fn follower_retries_failure_report_and_its_release_after_lost_response() {
    let pair = follower_of(&[]);
    let lose_response = || {
        pair.follower.failures.lock().expect("not poisoned").push_back(ForwardFailure::BrokenAfter);
    };
    granted(&pair.local, acquire(101, 0, None)).await;

    lose_response();
    let reported = submit(&pair.local, RpcRequest::Propose(keep(101))).await;
    let Ok(Outcome::FailureReported(leases)) = reported else { panic!("{reported:?}") };
    assert!(matches!(leases[..], [FailedLease::Kept(_)]), "{leases:?}");

    lose_response();
    let released = submit(&pair.local, release_kept(None)).await;
    let Ok(Outcome::HolderReleased { ended, .. }) = released else { panic!("{released:?}") };
    assert_eq!((ended.len(), pair.follower.sent().len()), (1, 5));
}

#[tokio::test(start_paused = true)]
async fn leader_rejects_release_of_kept_lease_for_another_identity() {
    let (node, service) = leader();
    let (_, id, _) = enable_auth(&service, &["acquire"]).await;
    let by = |request| service.call_of_peer(Some(id.clone()), request);
    by(acquire(101, 0, None)).await.expect("the lock is granted");
    by(RpcRequest::Propose(keep(101))).await.expect("the failure is reported");

    for other in [None, Some(AccountId(1))] {
        let rejected = by(release_kept(other)).await;
        assert!(matches!(rejected, Err(ServiceError::Forbidden(_))), "{rejected:?}");
    }
    assert!(is_held(&node));

    by(release_kept(service.leader.account_of(Some(&id)))).await.expect("the release succeeds");
    assert!(!is_held(&node));
}

#[tokio::test(start_paused = true)]
async fn release_of_kept_lease_is_not_sent_after_cancellation() {
    let (node, service) = leader();
    granted(&service, acquire(101, 0, None)).await;
    node.apply(keep(101)).expect("the failure is reported");

    let result = cancel_during_election(&node, &service, release_kept(None)).await;
    assert_eq!(result, Err(ServiceError::NoLeader));
    assert!(is_held(&node), "a later failure may have kept the lock");
}

#[test]
fn failure_report_needs_no_disk_space() {
    assert!(!CommandInfo::of(&keep(101)).needs_disk_space(|_| false));
}
