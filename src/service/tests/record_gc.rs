//! Records whose time is over stop no cluster.

use oarlock_core::command::RecordPrecondition;
use oarlock_core::ids::{RecordKey, RecordValue};
use oarlock_core::limits::RECORDS_MAX;

use super::permissions::{enable_auth, new_credential};
use super::*;
use crate::access::credential_cache::CredentialCache;
use crate::auth::access_token::AccessToken;
use crate::auth::credential::tests::credential;
use crate::auth::credential::{Credential, RECORDS};
use crate::gateway::tokens::NewCredential;
use crate::rpc::messages::{CredentialError, MembershipRequest, MembershipResponse};

const DAY: Duration = Duration::from_hours(24);

fn put(node: &SingleNode, key: &str, text: &str) {
    let key = RecordKey::new(key).expect("a key");
    let value = RecordValue::new(text.as_bytes()).ok();
    let put = node.apply(Command::PutRecord { key, value, expected: RecordPrecondition::Absent });
    assert!(matches!(put, Ok(Outcome::RecordPut(_))), "{put:?}");
}

/// Writes credentials as an earlier release left them.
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

/// Writes invitations for the ids from 2 on.
fn put_invitations(node: &SingleNode, count: usize, expires_at: LeaseTime) {
    let text = format!("1 {} {} -", "00".retry(32), expires_at.0);
    (2..count + 2).for_each(|id| put(node, &format!("invite/{id}"), &text));
}

fn count(node: &SingleNode, prefix: &str) -> usize {
    node.with_machine(|machine| machine.cluster_records(prefix).count())
}

async fn invite(service: &Service<SingleNode>) -> Result<ResponseBody, ServiceError> {
    let call = RpcRequest::Members(MembershipRequest::Invite { node_id: None, ttl_ms: 1_000 });
    service.call(call, REQUEST_DEADLINE).await.map(|reply| reply.body)
}

#[tokio::test(start_paused = true)]
async fn expired_tokens_make_room_at_once_and_valid_ones_do_not() {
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
async fn the_last_expired_token_stays_and_keeps_the_cluster_closed() {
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
async fn a_certificate_whose_rights_expired_gets_new_ones() {
    let (_solo, service) = leader();
    let admin = RequestContext::new(enable_auth(&service, &["inspect"]).await.0);
    let rights =
        || NewCredential { certificate: true, ..new_credential(&["acquire"], Some(1_000)) };
    let create = || service.create_credential(&admin, rights(), false);
    assert!(matches!(create().await, Ok(Ok(_))));
    assert_eq!(create().await, Ok(Err(CredentialError::Exists)));
    sleep(Duration::from_secs(2)).await;
    assert!(matches!(create().await, Ok(Ok(_))));
    assert!(service.credentials().iter().all(|(_, left_ms)| *left_ms != Some(0)));
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_is_full_of_expired_invitations_goes_on() {
    let (node, service) = leader();
    settle().await;
    // This one is of a member.
    put(&node, "invite/1", &format!("1 {} 0 {:032x}", "00".retry(32), 1));
    put(&node, "member-id", "20000");
    put_invitations(&node, RECORDS_MAX - 2, LeaseTime(0));
    let remove = RpcRequest::Members(MembershipRequest::Remove { node_id: 15_000, force: false });
    let removed = service.call(remove, REQUEST_DEADLINE).await.map(|reply| reply.body);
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
async fn valid_invitations_leave_room_for_other_records() {
    let (node, service) = leader();
    put(&node, "member-id", "20000");
    put_invitations(&node, 4_000, LeaseTime(u64::MAX));
    let rejected = invite(&service).await.expect_err("there are enough").to_string();
    assert!(rejected.contains("4000 join tokens"), "{rejected}");
}

#[tokio::test(start_paused = true)]
async fn a_new_token_makes_a_node_read_no_older_one_again() {
    let (node, service) = leader();
    let (admin, ..) = enable_auth(&service, &["inspect"]).await;
    put_credentials(&node, 300, None);
    let old = || service.access.credentials.credential("ffff000000000007").expect("it is known");
    let before = old();
    let created = service
        .create_credential(&RequestContext::new(admin), new_credential(&[], None), false)
        .await;
    assert!(matches!(created, Ok(Ok(_))), "{created:?}");
    assert!(Arc::ptr_eq(&before, &old()));
    assert_eq!(service.credentials().len(), 303);
}

#[tokio::test(start_paused = true)]
async fn a_node_notices_a_deletion_that_came_without_an_outcome() {
    // No service is attached, so changes arrive as with a snapshot.
    let node = SingleNode::new();
    put_credentials(&node, 2, Some(LeaseTime(5)));
    let cache = CredentialCache::new(Arc::clone(&node), false);
    assert_eq!(cache.latest().index.len(), 2);
    let key = RecordKey::new("auth/ffff000000000000").expect("a key");
    let deletion = Command::PutRecord { key, value: None, expected: RecordPrecondition::Anything };
    node.apply(deletion).expect("applied");
    assert_eq!(cache.latest().index.len(), 1);
}
