//! The grace period of a waiter, depending on why its request has ended.

use oarlock_core::limits::GRACE_MS_AFTER_CLOSE_MAX;

use super::*;

const GRACE_MS: u64 = 20_000;

fn waiter(lease_id: u128) -> RpcRequest {
    let mut acquire = acquire_in(acquire(lease_id, 60_000, Some(7)));
    acquire.grace = Grace::new(GRACE_MS).expect("the grace is valid");
    RpcRequest::Propose(acquire.into())
}

/// Drops a waiting request, and returns whether its lease outlasts the short grace period.
async fn outlasts_short_grace<T>(node: &SingleNode, request: JoinHandle<T>) -> bool {
    request.abort();
    sleep(Duration::from_millis(GRACE_MS_AFTER_CLOSE_MAX - 100)).await;
    assert_eq!(queue_length(node), 1, "a running client can still reconnect");
    sleep(Duration::from_millis(500)).await;
    queue_length(node) == 1
}

#[tokio::test(start_paused = true)]
async fn forwarded_waiter_has_short_grace_only_if_its_client_has_closed() {
    for has_closed in [true, false] {
        let pair = follower_of(&[]);
        pair.follower.local.apply(Operation::Advance.into()).expect("the follower has the level");
        granted(&pair.local, acquire(101, 0, None)).await;
        let request = start(&pair.local, waiter(102));
        settle().await;

        if has_closed {
            pair.local.report_client_closed(LeaseId(102)).await;
        }
        assert_eq!(outlasts_short_grace(&pair.leader_node, request).await, !has_closed);
    }
}

#[tokio::test(start_paused = true)]
async fn closed_connection_applies_only_to_its_own_request() {
    for (closed_id, is_long) in [(102, true), (103, false)] {
        let (node, service) = leader();
        granted(&service, acquire(101, 0, None)).await;
        let original = start(&service, waiter(102));
        settle().await;
        let retry = start(&service, waiter(103));
        settle().await;

        service.report_client_closed(LeaseId(closed_id)).await;
        original.abort();
        settle().await;
        assert_eq!(outlasts_short_grace(&node, retry).await, is_long, "{closed_id}");
    }
}
