//! Cluster-wide quotas on locks, sessions and payloads.

use oarlock_core::command::{
    Account, Command, Mutation, NewTtl, OpenSession, Operation, Precondition, Put, Txn, TxnOp,
};
use oarlock_core::ids::{Payload, SessionId};

use super::holders::{KEPT, acquire_as};
use super::queued_failures::{Failure, ScriptedLeader};
use super::*;
use crate::access::PresentedCredential;
use crate::gateway::admin::tokens::{CredentialKind, NewCredential};
use crate::identity::accounts::Resource;
use crate::identity::accounts::account::digest;
use crate::identity::auth::credential::Quotas;
use crate::identity::auth::identity::{IdentityEdit, JwtEdit};
use crate::identity::auth::permission::Permission;
use crate::rpc::messages::{CredentialRequest, IdentitiesRequest};

fn bounded(locks: Option<u32>, sessions: Option<u32>) -> NewCredential {
    let quotas = Quotas { locks, sessions, ..Quotas::default() };
    let rights = vec!["acquire".parse().expect("the right parses")];
    NewCredential {
        name: "one".to_owned(),
        kind: CredentialKind::Token,
        rights,
        ttl_ms: None,
        quotas,
    }
}

/// Creates a credential with these quotas, after an administrator. Returns its id.
async fn credential(service: &Service, wanted: NewCredential) -> String {
    let first = NewCredential {
        name: "admin".to_owned(),
        rights: Permission::all(),
        ..bounded(None, None)
    };
    let created = service.create_credential(&RequestContext::default(), first, true).await;
    let key = created.expect("a response").expect("a new token").1.expect("the token has a key");
    let admin = service
        .identify(PresentedCredential::Token(&key.to_text()), format_args!("a test"))
        .expect("the caller is known");
    service
        .create_credential(&RequestContext::new(admin.clone()), wanted, false)
        .await
        .expect("the request is answered")
        .expect("the token is created")
        .0
}

/// Changes the lock of an acquire.
fn on(name: &str, request: RpcRequest) -> RpcRequest {
    let mut acquire = acquire_in(request);
    claim_of(&mut acquire).name = LockName::new(name).expect("the name is valid");
    RpcRequest::Propose(acquire.into())
}

/// An acquire whose lock is named after the lease.
fn take(id: u128, request: Option<u128>) -> RpcRequest {
    on(&format!("lock-{id}"), acquire(id, 0, request))
}

/// An acquire whose lease belongs to a session.
fn under(session: u128, request: RpcRequest) -> RpcRequest {
    let mut acquire = acquire_in(request);
    acquire.lifetime = LeaseLifetime::Session(SessionId(session));
    RpcRequest::Propose(acquire.into())
}

fn open(id: u128) -> RpcRequest {
    RpcRequest::Propose(Command::from(OpenSession {
        session_id: SessionId(id),
        owner: Owner::new("me").expect("the owner is valid"),
        ttl: Ttl::new(30_000).expect("the TTL is valid"),
        request_id: None,
        metadata: Metadata::default(),
    }))
}

fn is_over(result: &Result<RpcResponse, ServiceError>) -> bool {
    matches!(result, Err(ServiceError::OverQuota { .. }))
}

#[tokio::test(start_paused = true)]
async fn quota_limits_locks_and_sessions() {
    let (_solo, service) = leader();
    let one = credential(&service, bounded(Some(2), Some(1))).await;
    let by = async |request| service.call_of_peer(Some(one.clone()), request).await;
    assert!(by(take(1, Some(91))).await.is_ok() && by(take(2, None)).await.is_ok());
    let rejected = by(take(3, None)).await;
    assert!(is_over(&rejected), "{rejected:?}");
    let reported = rejected.expect_err("the request is rejected");
    assert!(reported.is_not_applied() && reported.to_string().contains("2 locks"), "{reported}");
    // A retry creates nothing, and must not be reported as not applied.
    let retry = on("lock-1", take(8, Some(91)));
    let retry = by(retry).await.expect("the retry gets the first lease");
    let ResponseBody::Outcome(Outcome::Granted(grants)) = retry.body else { panic!("{retry:?}") };
    assert_eq!(grants[0].lease_id, LeaseId(1));
    // The quota of one identity does not limit another one.
    assert!(service.call_of_peer(None, take(9, None)).await.is_err(), "nobody is asked for");
    assert!(by(RpcRequest::Propose(release(2))).await.is_ok());
    assert!(by(take(4, None)).await.is_ok(), "what ended counts no more");
    assert!(is_over(&by(take(5, None)).await));
    sleep(Duration::from_secs(31)).await;
    settle().await;
    assert!(by(take(6, None)).await.is_ok(), "nor does what ran out");

    assert!(by(open(71)).await.is_ok());
    let rejected = by(open(72)).await;
    assert!(is_over(&rejected) && format!("{rejected:?}").contains("sessions"), "{rejected:?}");
    let close = Command::from(Operation::CloseSession { session_id: SessionId(71) });
    assert!(by(RpcRequest::Propose(close)).await.is_ok() && by(open(73)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn quota_usage_survives_leader_change() {
    let (node, service) = leader();
    let one = credential(&service, bounded(Some(3), Some(1))).await;
    let by = async |request| service.call_of_peer(Some(one.clone()), request).await;
    assert!(by(take(1, None)).await.is_ok() && by(open(71)).await.is_ok());
    for id in 20..30 {
        let held = by(on("lock-1", take(id, None))).await.expect("the request is answered");
        assert!(matches!(held.body, ResponseBody::Outcome(Outcome::Rejected(_))), "{held:?}");
    }
    assert!(by(under(71, take(2, None))).await.is_ok(), "what was refused is not there");
    assert!(by(under(71, take(3, None))).await.is_ok());

    // A second service on the same state simulates a new leader.
    let options = Options::default();
    let next = Service::new(node.clone(), Arc::new(NoopObserver), counting_ids(), options);
    let by = async |request| next.call_of_peer(Some(one.clone()), request).await;
    assert!(is_over(&by(take(4, None)).await) && is_over(&by(open(72)).await));
    let close = Command::from(Operation::CloseSession { session_id: SessionId(71) });
    assert!(by(RpcRequest::Propose(close)).await.is_ok());
    assert!(by(take(4, None)).await.is_ok() && by(take(5, None)).await.is_ok());
    assert!(is_over(&by(take(6, None)).await));
}

#[tokio::test(start_paused = true)]
async fn batched_commands_are_charged_individually() {
    let (_solo, service) = leader();
    let one = credential(&service, bounded(Some(2), None)).await;
    let commands = [1, 2, 3].map(|id| {
        let RpcRequest::Propose(command) = take(id, None) else { panic!("expected a command") };
        command
    });
    let response = service.call_of_peer(Some(one), RpcRequest::ProposeAll(commands.to_vec())).await;
    let ResponseBody::Outcomes(results) = response.expect("the request is answered").body else {
        panic!("expected outcomes")
    };
    let [Ok(_), Ok(_), Err(ServiceError::OverQuota { limit: 2, .. })] = &results[..] else {
        panic!("{results:?}")
    };
}

#[tokio::test(start_paused = true)]
async fn request_over_quota_creates_no_log_entry() {
    let (node, service) = leader();
    let one = credential(&service, bounded(Some(1), None)).await;
    let by = async |request| service.call_of_peer(Some(one.clone()), request).await;
    assert!(by(take(1, None)).await.is_ok());
    // Every entry advances the state machine's clock. The leader proposes an `Advance` now, and the
    // next one in a second.
    let clock = || node.with_machine(Machine::now);
    tokio::time::advance(Duration::from_secs(1)).await;
    let before = clock();
    tokio::time::advance(Duration::from_millis(1)).await;
    assert!(is_over(&by(take(2, None)).await));
    let command =
        |id| if let RpcRequest::Propose(command) = take(id, None) { Some(command) } else { None };
    let response =
        by(RpcRequest::ProposeAll((3..6).filter_map(command).collect())).await.expect("a response");
    let ResponseBody::Outcomes(results) = response.body else { panic!("{response:?}") };
    let is_over = |result: &Result<_, _>| matches!(result, Err(ServiceError::OverQuota { .. }));
    assert!(results.len() == 3 && results.iter().all(is_over), "{results:?}");
    assert_eq!(clock(), before);
    let release = Command::from(Operation::Release { lease_id: LeaseId(1) });
    assert!(by(RpcRequest::Propose(release)).await.is_ok() && clock() > before);
}

#[tokio::test(start_paused = true)]
async fn retry_without_request_id_is_charged_once() {
    let (_solo, service) = leader();
    let one = credential(&service, bounded(None, Some(1))).await;
    let by = async |request| service.call_of_peer(Some(one.clone()), request).await;
    assert!(by(open(1)).await.is_ok());
    let again = by(open(1)).await;
    assert!(again.is_ok(), "{again:?}");
    assert!(is_over(&by(open(2)).await));
}

#[tokio::test(start_paused = true)]
async fn retry_that_overtakes_original_is_charged_once() {
    let (replicator, service) = ScriptedLeader::new(Vec::new());
    let one = credential(&service, bounded(Some(1), None)).await;
    let by =
        async |request| ReplicationCallbacks::call(&*service, Some(one.clone()), request).await;
    let retry = || on("lock-1", take(2, Some(91)));
    let second = Duration::from_secs(1);
    replicator.then(Failure::Delayed(second));
    let (first, retried) = tokio::join!(by(take(1, Some(91))), by(retry()));
    assert_eq!(first.expect("the lock is granted").body, retried.expect("the retry succeeds").body);
    assert!(is_over(&by(take(3, None)).await), "one lock is held");
    assert!(by(RpcRequest::Propose(release(2))).await.is_ok());

    // The first client disconnects, so the outcome of its request is unknown.
    replicator.then(Failure::Hangs);
    let disconnected = tokio::time::timeout(second, by(take(5, Some(92)))).await;
    assert!(disconnected.is_err());
    assert!(by(on("lock-5", take(6, Some(92)))).await.is_ok());
    assert!(is_over(&by(take(7, None)).await));
    // A request is not charged if all of its attempts fail.
    assert!(by(RpcRequest::Propose(release(6))).await.is_ok());
    let busy = || Failure::Fails(ProposeError::NotApplied("busy"));
    replicator.then(busy());
    replicator.then(busy());
    let (first, retried) = tokio::join!(by(take(8, Some(93))), by(on("lock-8", take(9, Some(93)))));
    assert!(first.is_err() && retried.is_err());
    assert!(by(take(10, None)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn abandoned_unapplied_request_is_not_charged() {
    let (replicator, service) = ScriptedLeader::new(Vec::new());
    let one = credential(&service, bounded(Some(1), None)).await;
    let by =
        async |request| ReplicationCallbacks::call(&*service, Some(one.clone()), request).await;
    replicator.then(Failure::Hangs);
    let disconnected = tokio::time::timeout(Duration::from_millis(10), by(take(1, None))).await;
    assert!(disconnected.is_err());
    let next = by(take(2, None)).await;
    assert!(next.is_ok(), "the machine does not know the first one: {next:?}");
}

#[tokio::test(start_paused = true)]
async fn locks_from_below_level_7_still_count_towards_the_quota() {
    let (replicator, service) = ScriptedLeader::new(Vec::new());
    let one = credential(&service, bounded(Some(2), None)).await;
    let by =
        async |request| ReplicationCallbacks::call(&*service, Some(one.clone()), request).await;
    // At those levels, the leader charged an account of the token.
    let RpcRequest::Propose(old_acquire) = take(1, None) else { unreachable!() };
    let account = Account { id: digest(&one), leases_max: Some(2), sessions_max: None };
    replicator.propose(old_acquire.charged_to(account)).await.expect("the command is applied");

    assert!(by(take(2, None)).await.is_ok());
    let rejected = by(take(3, None)).await;
    assert!(matches!(rejected, Err(ServiceError::OverQuota { limit: 2, .. })), "{rejected:?}");
    assert_eq!(service.local_usage(None).identities["one"][&Resource::Locks].used, 2);
    assert!(by(RpcRequest::Propose(release(1))).await.is_ok() && by(take(3, None)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn payload_quota_counts_net_growth_and_commands_in_flight() {
    let (_solo, service) = leader();
    let one = credential(&service, bounded(None, None)).await;
    let quotas = vec![(Resource::PayloadBytes, Some(100))];
    let edits =
        vec![IdentityEdit { name: "one".to_owned(), rights: None, quotas, jwt: JwtEdit::Keep }];
    let mutation = IdentitiesRequest { edits, ..IdentitiesRequest::default() };
    let admin =
        service.credentials().into_iter().find(|(credential, _)| credential.name == "admin");
    let admin = admin.map(|(credential, _)| credential.id.clone());
    let mutation = RpcRequest::Tokens(CredentialRequest::ChangeIdentities(mutation));
    service.call_of_peer(admin, mutation).await.expect("the request is answered");

    let set = |key: &str, id: u128, bytes: usize| {
        let payload = Payload::new(&vec![id.to_le_bytes()[0]; bytes]).expect("a valid payload");
        let owner = Owner::new("me").expect("the owner is valid");
        let mutation =
            Mutation::Put(Put { lease_id: LeaseId(id), owner, payload, ttl: NewTtl::Never });
        let name = LockName::new(key).expect("the name is valid");
        let ops = vec![TxnOp { name, precondition: Precondition::Anything, mutation }];
        Command::from(Txn::new(ops))
    };
    let by = async |request| service.call_of_peer(Some(one.clone()), request).await;
    let response = by(RpcRequest::ProposeAll(vec![set("a", 1, 60), set("b", 2, 60)])).await;
    let ResponseBody::Outcomes(results) = response.expect("the request is answered").body else {
        panic!("expected outcomes")
    };
    assert!(
        matches!(results[..], [Ok(_), Err(ServiceError::OverQuota { limit: 100, .. })]),
        "{results:?}"
    );
    assert!(by(RpcRequest::Propose(set("a", 3, 100))).await.is_ok());
    assert!(is_over(&by(RpcRequest::Propose(set("a", 4, 101))).await));
    assert!(by(RpcRequest::Propose(set("a", 5, 40))).await.is_ok());
    assert!(by(RpcRequest::Propose(set("b", 6, 60))).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn rejection_names_exceeded_resource_if_two_quotas_are_equal() {
    let (_node, service) = leader();
    let one = credential(&service, bounded(Some(2), Some(2))).await;
    let by = async |request| service.call_of_peer(Some(one.clone()), request).await;
    let over_quota = |resource: Resource| {
        Err(ServiceError::OverQuota { what: resource.unit().to_owned(), limit: 2 })
    };

    // A new named holder counts as a session.
    assert!(by(open(71)).await.is_ok() && by(open(72)).await.is_ok());
    assert_eq!(by(acquire_as(101, KEPT)).await, over_quota(Resource::Sessions));

    let close = Command::from(Operation::CloseSession { session_id: SessionId(71) });
    assert!(by(RpcRequest::Propose(close)).await.is_ok());
    assert!(by(take(1, None)).await.is_ok() && by(take(2, None)).await.is_ok());
    assert_eq!(by(acquire_as(102, KEPT)).await, over_quota(Resource::Locks));
}
