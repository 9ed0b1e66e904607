//! Garbage collection of expired records, which must never fill the record table.

use oarlock_core::command::{Command, Operation, RecordPrecondition};
use oarlock_core::ids::{RecordKey, RecordValue};
use oarlock_core::limits::RECORDS_MAX;

use super::permissions::{enable_auth, new_credential};
use super::*;
use crate::access::credential_cache::CredentialCache;
use crate::gateway::admin::tokens::{CredentialKind, NewCredential};
use crate::identity::auth::access_token::AccessToken;
use crate::identity::auth::credential::tests::credential;
use crate::identity::auth::credential::{Credential, RECORDS};
use crate::rpc::messages::{CredentialError, MembershipRequest, MembershipResponse};

const DAY: Duration = Duration::from_hours(24);

pub(super) fn put(node: &SingleNode, key: &str, text: &str) {
    let key = RecordKey::new(key).expect("the key is valid");
    let value = RecordValue::new(text.as_bytes()).ok();
    let put = node.apply(
        Operation::PutRecord { key, value, precondition: RecordPrecondition::Absent }.into(),
    );
    assert!(matches!(put, Ok(Outcome::RecordPut(_))), "{put:?}");
}

/// Writes credential records directly, as an older release would have left them.
fn put_credentials(node: &SingleNode, count: usize, expires_at: Option<LeaseTime>) {
    for number in 0..count {
        let id = format!("ffff{number:012x}");
        let job = Credential {
            id,
            expires_at,
            ..credential(&AccessToken::new(1, 2), "job", &["acquire"])
        };
        put(node, &job.record(), &job.encode());
    }
}

/// Writes invitations for consecutive node ids, starting at 2.
fn put_invitations(node: &SingleNode, count: usize, expires_at: LeaseTime) {
    let text = format!("1 {} {} -", "00".repeat(32), expires_at.0);
    (2..count + 2).for_each(|id| put(node, &format!("invite/{id}"), &text));
}

fn count(node: &SingleNode, prefix: &str) -> usize {
    node.with_machine(|machine| machine.cluster_records(prefix).count())
}

async fn invite(service: &Service) -> Result<ResponseBody, ServiceError> {
    let request = RpcRequest::Members(MembershipRequest::Invite { node_id: None, ttl_ms: 1_000 });
    service.call(request, REQUEST_DEADLINE).await.map(|response| response.body)
}

#[tokio::test(start_paused = true)]
async fn only_expired_tokens_are_evicted_for_new_token() {
    let (node, service) = leader();
    let (admin, ..) = enable_auth(&service, &["inspect"]).await;
    let admin = RequestContext::new(admin);
    put_credentials(&node, 4_998, Some(node.lease_now().plus_ms(1_000)));
    let create = || service.create_credential(&admin, new_credential(&["acquire"], None), false);
    assert_eq!(create().await, Ok(Err(CredentialError::TooMany { limit: 5_000 })));
    sleep(Duration::from_secs(2)).await;
    assert!(matches!(create().await, Ok(Ok(_))));
    assert_eq!(count(&node, RECORDS), 5_000);
    sleep(Duration::from_mins(1)).await;
    assert_eq!(service.credentials().len(), 3 + 1_000, "the newest ones stay for a day");
}

#[tokio::test(start_paused = true)]
async fn last_expired_token_is_retained_to_keep_auth_enabled() {
    let (node, service) = leader();
    put_credentials(&node, 3, Some(LeaseTime(5)));
    sleep(Duration::from_mins(1)).await;
    assert_eq!(count(&node, RECORDS), 3);
    tokio::time::advance(DAY).await;
    sleep(Duration::from_mins(1)).await;
    assert_eq!(count(&node, RECORDS), 1);
    assert!(service.requires_credentials());
    enable_auth(&service, &["inspect"]).await;
    sleep(Duration::from_mins(1)).await;
    assert_eq!(count(&node, "auth/ffff"), 0, "an administrator closes it now");
}

#[tokio::test(start_paused = true)]
async fn expired_certificate_credential_can_be_recreated() {
    let (_solo, service) = leader();
    let admin = RequestContext::new(enable_auth(&service, &["inspect"]).await.0);
    let rights = || NewCredential {
        kind: CredentialKind::Certificate,
        ..new_credential(&["acquire"], Some(1_000))
    };
    let create = || service.create_credential(&admin, rights(), false);
    assert!(matches!(create().await, Ok(Ok(_))));
    assert_eq!(create().await, Ok(Err(CredentialError::Exists)));
    sleep(Duration::from_secs(2)).await;
    assert!(matches!(create().await, Ok(Ok(_))));
    assert!(service.credentials().iter().all(|(_, left_ms)| *left_ms != Some(0)));
}

#[tokio::test(start_paused = true)]
async fn expired_invitations_are_evicted_from_full_record_table() {
    let (node, service) = leader();
    settle().await;
    // This invitation belongs to a current member.
    put(&node, "invite/1", &format!("1 {} 0 {:032x}", "00".repeat(32), 1));
    put(&node, "member-id", "20000");
    put_invitations(&node, RECORDS_MAX - 2, LeaseTime(0));
    let remove = RpcRequest::Members(MembershipRequest::Remove { node_id: 15_000, force: false });
    let removed = service.call(remove, REQUEST_DEADLINE).await.map(|response| response.body);
    assert_eq!(removed, Ok(ResponseBody::Members(MembershipResponse::Changed)));
    assert!(matches!(
        invite(&service).await,
        Ok(ResponseBody::Members(MembershipResponse::Invited { .. }))
    ));
    enable_auth(&service, &["inspect"]).await;
    sleep(Duration::from_mins(1)).await;
    assert_eq!(count(&node, "invite/"), 1 + 100);
    tokio::time::advance(DAY).await;
    sleep(Duration::from_mins(1)).await;
    assert_eq!((count(&node, "invite/"), count(&node, "invite/1")), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn join_token_utilization_excludes_expired_invitations() {
    let (node, service) = leader();
    put_invitations(&node, 3, LeaseTime(0));
    put(&node, "invite/9", &format!("1 {} {} -", "00".repeat(32), u64::MAX));

    let fills = service.node_state().fills;
    let (_, usage) = fills.iter().find(|(limit, _)| *limit == "join-tokens").expect("the limit");
    assert_eq!((count(&node, "invite/"), usage.used), (4, 1));
}

#[tokio::test(start_paused = true)]
async fn valid_invitations_are_limited_below_record_capacity() {
    let (node, service) = leader();
    put(&node, "member-id", "20000");
    put_invitations(&node, 4_000, LeaseTime(u64::MAX));
    let rejected = invite(&service).await.expect_err("there are enough").to_string();
    assert!(rejected.contains("4000 join tokens"), "{rejected}");
}

#[tokio::test(start_paused = true)]
async fn new_token_does_not_reload_other_credentials() {
    let (node, service) = leader();
    let (admin, ..) = enable_auth(&service, &["inspect"]).await;
    put_credentials(&node, 300, None);
    let old =
        || service.access.credentials.credential("ffff000000000007").expect("the token is known");
    let before = old();
    let created = service
        .create_credential(&RequestContext::new(admin), new_credential(&["inspect"], None), false)
        .await;
    assert!(matches!(created, Ok(Ok(_))), "{created:?}");
    assert!(Arc::ptr_eq(&before, &old()));
    assert_eq!(service.credentials().len(), 303);
}

#[tokio::test(start_paused = true)]
async fn credential_cache_detects_deletion_in_snapshot() {
    // No service is attached, so changes produce no callbacks, as with a snapshot.
    let node = SingleNode::new();
    put_credentials(&node, 2, Some(LeaseTime(5)));
    let cache = CredentialCache::new(node.clone(), false);
    assert_eq!(cache.latest().index.len(), 2);
    let key = RecordKey::new("auth/ffff000000000000").expect("the key is valid");
    let deletion = Command::from(Operation::PutRecord {
        key,
        value: None,
        precondition: RecordPrecondition::Anything,
    });
    node.apply(deletion).expect("the entry is applied");
    assert_eq!(cache.latest().index.len(), 1);
}
