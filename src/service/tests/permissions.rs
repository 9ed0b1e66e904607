//! Authorization on a follower and its leader. The leader has the final decision, and a node uses
//! new credentials as soon as it has applied them.

use oarlock_core::command::{Command, Operation, RecordPrecondition};
use oarlock_core::ids::{RecordKey, RecordValue};
use oarlock_core::time::LeaseTime;

use super::queued_failures::{Failure, ScriptedLeader};
use super::record_gc::put;
use super::*;
use crate::access::PresentedCredential;
use crate::access::caller::Caller;
use crate::gateway::admin::tokens::{CredentialKind, NewCredential};
use crate::identity::auth::access_token::AccessToken;
use crate::identity::auth::credential::{Quotas, RECORDS};
use crate::identity::auth::permission::{Action, Permission, Scope};
use crate::rpc::messages::{CredentialError, ScheduleError};
use crate::schedule::key_of;
use crate::schedule::scheduled_freeze::Schedule;

pub(super) fn new_credential(rights: &[&str], ttl_ms: Option<u64>) -> NewCredential {
    NewCredential {
        name: "one".to_owned(),
        kind: CredentialKind::Token,
        rights: rights.iter().map(|text| text.parse().expect("the right parses")).collect(),
        ttl_ms,
        quotas: Quotas::default(),
    }
}

/// Creates the administrator and a token with these permissions. Returns the administrator, and the
/// token's id and text.
pub(super) async fn enable_auth(service: &Service, rights: &[&str]) -> (Caller, String, String) {
    let first = NewCredential { rights: Permission::all(), ..new_credential(&[], None) };
    let created = service.create_credential(&RequestContext::default(), first, true).await;
    let (_, key) = created.expect("the request is answered").expect("the token is created");
    let token_text = key.expect("the token has a key").to_text();
    let admin = service
        .identify(PresentedCredential::Token(&token_text), format_args!("a test"))
        .expect("the caller is known");
    let created = service
        .create_credential(&RequestContext::new(admin.clone()), new_credential(rights, None), false)
        .await;
    let (id, key) = created.expect("the request is answered").expect("the token is created");
    (admin, id, key.expect("the token has a key").to_text())
}

#[tokio::test(start_paused = true)]
async fn leader_reauthorizes_forwarded_request() {
    let pair = follower_of(&[]);
    let (admin, id, token_text) = enable_auth(&pair.leader, &["acquire:deploy"]).await;
    // The follower has not applied any credential, and accepts every caller.
    assert!(!pair.local.requires_credentials());
    let rejected = submit(&pair.local, acquire(7, 0, None)).await;
    assert!(matches!(rejected, Err(ServiceError::Unauthenticated(_))), "{rejected:?}");
    let by = |by: &str, request: RpcRequest| pair.leader.call_of_peer(Some(by.to_owned()), request);
    assert!(by(&id, acquire(7, 0, None)).await.is_ok());
    let other = RpcRequest::Propose(
        Operation::DeleteValue { name: LockName::new("x").expect("the name is valid") }.into(),
    );
    let rejected = by(&id, other).await;
    assert!(matches!(rejected, Err(ServiceError::Forbidden(_))), "{rejected:?}");
    let rejected = by("0123456789abcdef", acquire(8, 0, None)).await;
    assert!(matches!(rejected, Err(ServiceError::Unauthenticated(_))), "{rejected:?}");

    let caller = pair
        .leader
        .identify(PresentedCredential::Token(&token_text), format_args!("a test"))
        .expect("the caller is known");
    let revoked = pair.leader.revoke_credential(&RequestContext::new(admin.clone()), &id).await;
    assert_eq!(revoked, Ok(Ok(true)));
    let rejected = by(&id, RpcRequest::Propose(release(7))).await;
    assert!(matches!(rejected, Err(ServiceError::Unauthenticated(_))), "{rejected:?}");
    // A caller that was accepted before is rejected too.
    assert!(pair.leader.permit(&caller, Action::Acquire, Scope::Any).is_err());
    assert_eq!(
        pair.leader.revoke_credential(&RequestContext::new(admin.clone()), &id).await,
        Ok(Ok(false))
    );
}

#[tokio::test(start_paused = true)]
async fn forwarded_request_carries_credential_id() {
    let pair = follower_of(&[]);
    let (_, id, token_text) = enable_auth(&pair.leader, &["acquire"]).await;
    // The follower applies the same log.
    for (key, record) in pair.leader_node.with_machine(|machine| {
        let all = machine.cluster_records("auth/");
        all.map(|(key, record)| (key.clone(), record.value.clone())).collect::<Vec<_>>()
    }) {
        let expected = RecordPrecondition::Anything;
        pair.follower.local.set_leadership(serves(1));
        let put = Command::from(Operation::PutRecord {
            key,
            value: Some(record),
            precondition: expected,
        });
        pair.follower.local.propose(put).await.expect("the entry is applied");
    }
    pair.follower.local.set_leadership(leads(2, 1));
    pair.local.access.credentials.detect_snapshot();
    let caller = pair
        .local
        .identify(PresentedCredential::Token(&token_text), format_args!("a test"))
        .expect("the caller is known");
    assert_eq!(caller.name(), "one");
    let request = acquire(7, 0, None);
    let response = pair
        .local
        .call_as(&RequestContext::new(caller.clone()), request)
        .await
        .expect("both nodes accept the caller");
    assert!(matches!(response.body, ResponseBody::Outcome(Outcome::Granted(_))), "{response:?}");
    let by = pair.follower.by.lock().unwrap_or_else(PoisonError::into_inner).clone();
    assert_eq!(by, [Some(id)]);
}

#[tokio::test(start_paused = true)]
async fn credential_expires_on_gateway_and_leader() {
    let (node, service) = leader();
    let (admin, _, _) = enable_auth(&service, &["inspect"]).await;
    let created = service
        .create_credential(
            &RequestContext::new(admin.clone()),
            new_credential(&["acquire"], Some(60_000)),
            false,
        )
        .await;
    let (id, key) = created.expect("the request is answered").expect("the token is created");
    let token_text = key.expect("the token has a key").to_text();
    assert!(
        service.identify(PresentedCredential::Token(&token_text), format_args!("a test")).is_ok()
    );
    assert!(node.lease_now() < LeaseTime(60_000_000));
    sleep(Duration::from_secs(61)).await;
    assert!(
        service.identify(PresentedCredential::Token(&token_text), format_args!("a test")).is_err()
    );
    let rejected = service.call_of_peer(Some(id), acquire(7, 0, None)).await;
    assert!(matches!(rejected, Err(ServiceError::Unauthenticated(_))), "{rejected:?}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_revocations_keep_last_administrator() {
    let slow = || Some(Failure::Delayed(Duration::from_secs(1)));
    let (_replicator, service) =
        ScriptedLeader::new(vec![None, None, slow(), slow(), slow(), slow()]);
    let (admin, other, token_text) = enable_auth(&service, &["admin"]).await;
    let first = service
        .credentials()
        .into_iter()
        .find(|(credential, _)| credential.id != other)
        .expect("another token exists")
        .0;
    let another = service
        .identify(PresentedCredential::Token(&token_text), format_args!("a test"))
        .expect("the caller is known");
    let [admin, another] = [admin, another].map(RequestContext::new);
    let (one, two) = tokio::join!(
        service.revoke_credential(&admin, &other),
        service.revoke_credential(&another, &first.id),
    );
    let done = [&one, &two].into_iter().filter(|result| **result == Ok(Ok(true))).count();
    assert_eq!(done, 1, "{one:?} {two:?}");
    assert!([one, two].contains(&Ok(Err(CredentialError::LastAdmin))));
    assert!(service.requires_credentials());
}

#[tokio::test(start_paused = true)]
async fn request_is_reauthorized_after_waiting_for_leader() {
    let (node, service) = leader();
    node.set_leadership(Leadership::default());
    let call = start(&service, acquire(7, 0, None));
    settle().await;
    let key = RecordKey::new(&format!("{RECORDS}0123456789abcdef")).expect("the key is valid");
    let value = Some(RecordValue::new(b"of a newer version").expect("the value is valid"));
    let expected = RecordPrecondition::Absent;
    node.apply(Operation::PutRecord { key, value, precondition: expected }.into())
        .expect("the entry is applied");
    node.set_leadership(serves(3));
    let rejected = call.await.expect("the task succeeds");
    assert!(matches!(rejected, Err(ServiceError::Unauthenticated(_))), "{rejected:?}");
}

#[tokio::test(start_paused = true)]
async fn break_glass_token_grants_access_and_is_audited() {
    let pair = follower_of(&[]);
    let (_admin, _, _) = enable_auth(&pair.leader, &["inspect"]).await;
    let spare = AccessToken::new(1, 77);
    let shown = spare.to_text();
    let open =
        || pair.leader.identify(PresentedCredential::Token(&shown), format_args!("GET /v1/tokens"));
    assert!(open().is_err(), "no node has the token configured");
    let lines_seen = Arc::new(Mutex::new(Vec::new()));
    let reported = Arc::clone(&lines_seen);
    pair.leader.on_break_glass(Box::new(move |asked| {
        reported.lock().unwrap_or_else(PoisonError::into_inner).push(asked.to_owned());
    }));
    assert!(pair.leader.set_break_glass(Some(spare.hash())));
    assert!(!pair.leader.set_break_glass(Some(spare.hash())), "the same hash is no change");
    let caller = open().expect("no other way is left");
    assert_eq!(caller.name(), "break-glass");
    for verb in Action::ALL {
        pair.leader.permit(&caller, verb, Scope::Any).expect("the caller has all permissions");
    }
    let created = pair
        .leader
        .create_credential(
            &RequestContext::new(caller.clone()),
            new_credential(&["admin"], None),
            false,
        )
        .await;
    assert!(matches!(created, Ok(Ok(_))), "{created:?}");
    assert_eq!(*lines_seen.lock().unwrap_or_else(PoisonError::into_inner), ["GET /v1/tokens"]);

    // The leader trusts a member, but not with commands that only the cluster itself proposes.
    let by = |request| pair.leader.call_of_peer(Some("break-glass".to_owned()), request);
    assert!(by(acquire(9, 0, None)).await.is_ok());
    let rejected = by(RpcRequest::Propose(Operation::Advance.into())).await;
    assert!(matches!(rejected, Err(ServiceError::Forbidden(_))), "{rejected:?}");

    assert!(pair.leader.set_break_glass(None));
    assert!(open().is_err(), "the token ends with the setting");
    assert!(pair.leader.permit(&caller, Action::Admin, Scope::Any).is_err());
}

#[tokio::test(start_paused = true)]
async fn idle_leader_advances_clock_while_token_can_expire() {
    let (node, service) = leader();
    let (admin, _, _) = enable_auth(&service, &["inspect"]).await;
    sleep(Duration::from_mins(10)).await;
    let applied = || node.with_machine(Machine::now);
    assert!(applied() < LeaseTime(60_000_000), "nothing runs out, and nothing is written");
    let admin = RequestContext::new(admin);
    let created = |ttl_ms| {
        service.create_credential(&admin, new_credential(&["inspect"], Some(ttl_ms)), false)
    };
    let (_, key) = created(3_600_000).await.expect("a response").expect("a new token");
    let token_text = key.expect("the token has a key").to_text();
    let started = applied();
    // A leader change loses the time since the last log entry.
    sleep(Duration::from_mins(30)).await;
    assert!(applied() >= started.plus_ms(28 * 60_000), "{:?}", applied());
    // A follower has only the time of the last log entry.
    sleep(Duration::from_millis(30 * 60_000 + 100)).await;
    assert!(applied() >= started.plus_ms(3_600_000), "{:?}", applied());
    assert!(
        service.identify(PresentedCredential::Token(&token_text), format_args!("a test")).is_err()
    );
    let over = applied();
    sleep(Duration::from_mins(10)).await;
    assert_eq!(applied(), over, "nothing is left to run out");
}

#[tokio::test(start_paused = true)]
async fn schedule_capacity_is_shared_and_partly_reserved_for_force_permission() {
    let (node, service) = leader();
    let (admin, _, token_text) = enable_auth(&service, &["acquire"]).await;
    let one = service
        .identify(PresentedCredential::Token(&token_text), format_args!("a test"))
        .expect("the caller is known");
    let plan = async |caller: &Caller, number: u128| {
        let every = "daily 12:00 to 13:00".to_owned();
        let when = Schedule::Weekly { every, zone: "UTC".to_owned() };
        let owner = Owner::new("me").expect("the owner is valid");
        let id = Some(RequestId(number));
        let plan = service.new_plan(id, name(), owner, Metadata::default(), Vec::new(), when);
        service
            .plan_freeze(&RequestContext::new(caller.clone()), plan)
            .await
            .map(|created| created.map(drop))
    };
    // Fill most of the capacity with copies that another identity has created.
    assert_eq!(plan(&one, 0).await, Ok(Ok(())));
    let mut copy = service.access.schedules().all()[0].plan.clone();
    copy.maker = Some("other".to_owned());
    for number in 0..459 {
        copy.id = format!("copy-{number}");
        put(&node, &key_of(&copy.id), &serde_json::to_string(&copy).expect("the value serializes"));
    }
    for number in 1..18 {
        assert_eq!(plan(&one, number).await, Ok(Ok(())), "{number}");
    }
    assert_eq!(plan(&one, 18).await, Ok(Ok(())), "18 are nine times the two that stay free");
    let rejected = plan(&one, 19).await;
    assert!(matches!(rejected, Err(ServiceError::OverQuota { limit: 19, .. })), "{rejected:?}");
    assert_eq!(plan(&one, 18).await, Ok(Ok(())), "a retry creates no further schedule");
    for number in 20..22 {
        assert_eq!(plan(&admin, number).await, Ok(Ok(())), "{number}");
    }
    assert_eq!(plan(&one, 22).await, Ok(Err(ScheduleError::TooMany { limit: 480 })));
    assert_eq!(plan(&admin, 22).await, Ok(Ok(())));
}
