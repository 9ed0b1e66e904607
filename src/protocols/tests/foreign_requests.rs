//! Every request of Terraform, lockgate, werf and Tracker.

use super::Needs::{self, Id, Nothing, OwnRun, ValidJwt};
use super::world::{Transport, World, build, github};
use super::{cases, check};

#[rustfmt::skip]
pub(super) const TERRAFORM: &[(Needs, &str)] = &[
    (ValidJwt, r#"LOCK /terraform/free {"ID":"apply"}"#),
    (ValidJwt, r#"LOCK /terraform/free?as=job {"ID":"apply"}"#),
    (ValidJwt, r#"LOCK /terraform-lock/net {"ID":"other"}"#),
    (ValidJwt, r#"POST /terraform-lock/free {"ID":"apply"}"#),
    (ValidJwt, r#"PUT /terraform-lock/free {"ID":"apply"}"#),
    (OwnRun, r#"UNLOCK /terraform/net {"ID":"apply"}"#),
    (OwnRun, r#"UNLOCK /terraform-lock/net {"ID":"apply"}"#),
    (OwnRun, r#"DELETE /terraform-lock/net {"ID":"apply"}"#),
    (OwnRun, r#"UNLOCK /terraform-unlock/net {"ID":"apply"}"#),
    (OwnRun, r#"POST /terraform-unlock/net {"ID":"apply"}"#),
    (OwnRun, r#"PUT /terraform-unlock/net {"ID":"apply"}"#),
    (OwnRun, "POST /terraform/net?ID=apply {}"),
    (OwnRun, "PUT /terraform/net?ID=apply {}"),
    // No state exists yet.
    (OwnRun, "GET /terraform/net"),
    (OwnRun, "HEAD /terraform/net"),
    // The lock is free, so these change nothing.
    (Id, r#"UNLOCK /terraform/free {"ID":"apply"}"#),
    (Id, "POST /terraform/free?ID=apply {}"),
    // A 423 would reveal the lock's id.
    (ValidJwt, r#"UNLOCK /terraform/net {"ID":"other"}"#),
    (ValidJwt, "POST /terraform/net?ID=other {}"),
    (ValidJwt, "POST /terraform/net {}"),
    (ValidJwt, "UNLOCK /terraform/net"),
    (ValidJwt, "POST /terraform/free {}"),
    (ValidJwt, "GET /terraform/free"),
    (ValidJwt, "DELETE /terraform/free"),
];

#[rustfmt::skip]
pub(super) const LOCKGATE: &[(Needs, &str)] = &[
    (ValidJwt, r#"POST /lockgate/ci/acquire {"lockName":"a"}"#),
    (ValidJwt, r#"POST /lockgate/ci/acquire {"lockName":"b","opts":{"shared":true,"acquirerId":"me"}}"#),
    (ValidJwt, r#"POST /werf/ci/locker/acquire {"lockName":"a"}"#),
    (Id, r#"POST /lockgate/ci/renew-lease {"lockHandle":{"uuid":"$HANDLE","lockName":"a"}}"#),
    (Id, r#"POST /lockgate/ci/release {"lockHandle":{"uuid":"$HANDLE","lockName":"a"}}"#),
    (Nothing, "GET /werf"),
    (Nothing, "GET /werf/health"),
    (Nothing, "GET /werf/new-client-id"),
];

#[rustfmt::skip]
pub(super) const TRACKER: &[(Needs, &str)] = &[
    (ValidJwt, r#"POST /api/v1alpha1/lock {"service":"mail"}"#),
    (ValidJwt, r#"PUT /api/v1alpha1/lock/$TRACKER {"service":"mail"}"#),
    (ValidJwt, "GET /api/v1alpha1/locks/list"),
    (OwnRun, "GET /api/v1alpha1/lock/$TRACKER"),
    (OwnRun, "GET /api/v1alpha1/unlock/$TRACKER"),
    (ValidJwt, "GET /api/v1alpha1/unlock/other"),
    (ValidJwt, "POST /tracker.lock.v1alpha1.LockService/CreateLock"),
    (ValidJwt, "POST /tracker.lock.v1alpha1.LockService/UpdateLock $TRACKER"),
    (ValidJwt, "POST /tracker.lock.v1alpha1.LockService/ListLocks"),
    (OwnRun, "POST /tracker.lock.v1alpha1.LockService/GetLock $TRACKER"),
    (OwnRun, "POST /tracker.lock.v1alpha1.LockService/UnLock $TRACKER"),
];

#[tokio::test(start_paused = true)]
async fn jwt_rules_hold_for_foreign_requests() {
    check(&cases(&[TERRAFORM, LOCKGATE, TRACKER].concat()), Transport::Plain).await;
}

#[tokio::test(start_paused = true)]
async fn every_terraform_method_has_a_jwt_case() {
    let world = World::empty().await;
    for prefix in ["/terraform", "/terraform-lock", "/terraform-unlock"] {
        let request = build(&world.admin, &format!("BREW {prefix}/a"), Transport::Plain);
        let response = world.api.handle(request).await;
        for method in response.headers()["allow"].to_str().expect("the header is text").split(", ")
        {
            let start = format!("{method} {prefix}/");
            assert!(TERRAFORM.iter().any(|(_, request)| request.starts_with(&start)), "{start}");
        }
    }
}

/// These protocols have no table of routes, so this reads the patterns of their matches.
#[test]
fn every_lockgate_and_tracker_route_has_a_jwt_case() {
    for (source, requests, count) in [
        (include_str!("../lockgate/routes.rs"), LOCKGATE, 9),
        (include_str!("../tracker/routes.rs"), TRACKER, 7),
        (include_str!("../tracker/grpc.rs"), TRACKER, 5),
    ] {
        let arms = source.lines().filter_map(|line| line.trim().split_once(" => "));
        let patterns: Vec<&str> = arms
            .map(|(pattern, _)| pattern)
            .filter(|pattern| pattern.starts_with('"') || pattern.starts_with("[\""))
            .collect();
        assert_eq!(patterns.len(), count, "add a case for the new route among {patterns:?}");
        let segments = patterns.iter().filter(|pattern| !pattern.contains("page\""));
        for segment in segments.flat_map(|pattern| pattern.split('"').skip(1).step_by(2)) {
            assert!(requests.iter().any(|(_, request)| request.contains(segment)), "{segment}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn expired_jwt_writes_large_terraform_state_but_cannot_read_it() {
    let world = World::with_work_of(&github("17")).await;
    let expired = world.jwt(&github("17"), -3_600);
    // Signatures are random, so the state needs multiple chunks even after compression.
    let state: String = (0..1_500).map(|_| world.jwt(&github("17"), 0)).collect();
    world.must(&expired, &format!("POST /terraform/net?ID=apply {state}")).await;
    assert_eq!(world.send(Transport::Plain, &expired, "GET /terraform/net").await.0, 401);
    assert_eq!(world.administer("GET /terraform/net").await, state);
}

#[tokio::test(start_paused = true)]
async fn tracker_lock_shows_run_and_subject_of_jwt() {
    let world = World::with_work_of(&github("17")).await;
    let lock = world.administer("GET /v1/locks/tracker/shop").await;
    assert!(lock.contains("me via run 17 attempt 1, shop"), "{lock}");
}
