//! Audit log entries for client requests.

use super::*;
use crate::access::PresentedCredential;
use crate::access::caller::Caller;
use crate::gateway::admin::tokens::{CredentialKind, NewCredential};
use crate::identity::accounts::Resource;
use crate::identity::auth::credential::Quotas;
use crate::identity::auth::permission::{Action, Permission, Scope};
use crate::telemetry::observer::{AuditBudget, CallEnd};

type AuditLines = Arc<Mutex<Vec<String>>>;

/// Collects one line per audited request: identity, action, locks and result.
fn record_audit(service: &Service) -> AuditLines {
    let lines_seen = AuditLines::default();
    let reported = Arc::clone(&lines_seen);
    service.on_call(Box::new(move |called| {
        let end = match called.end {
            CallEnd::Answered(response) => match &response.body {
                ResponseBody::Outcome(Outcome::Granted(_)) => "granted".to_owned(),
                ResponseBody::Outcome(Outcome::Rejected(_)) => "rejected".to_owned(),
                _ => "answered".to_owned(),
            },
            CallEnd::Failed(error) => error.to_string(),
            CallEnd::Abandoned => "unheard".to_owned(),
        };
        let locks: Vec<&str> = called.locks.iter().map(LockName::as_str).collect();
        let line = format!("{} {} [{}] {end}", called.identity, called.action, locks.join(" "));
        reported.lock().unwrap_or_else(PoisonError::into_inner).push(line);
    }));
    lines_seen
}

fn taken(lines_seen: &AuditLines) -> Vec<String> {
    std::mem::take(&mut *lines_seen.lock().unwrap_or_else(PoisonError::into_inner))
}

fn new_credential(name: &str, rights: Vec<Permission>) -> NewCredential {
    let quotas = Quotas::default();
    NewCredential {
        name: name.to_owned(),
        kind: CredentialKind::Token,
        rights,
        ttl_ms: None,
        quotas,
    }
}

/// Creates the administrator. Returns its id and its access token.
async fn first_of(service: &Service) -> (String, String) {
    let nobody = Caller::default();
    let created = service
        .create_credential(
            &RequestContext::new(nobody.clone()),
            new_credential("root", Permission::all()),
            true,
        )
        .await;
    let (id, key) = created.expect("the request is answered").expect("the token is created");
    (id, key.expect("the token has a key").to_text())
}

fn known(service: &Service, token_text: &str) -> Caller {
    service
        .identify(PresentedCredential::Token(token_text), format_args!("a test"))
        .expect("the caller is known")
}

#[tokio::test(start_paused = true)]
async fn audit_reports_writes_with_identity_but_not_renewals() {
    let (_solo, service) = leader();
    let lines_seen = record_audit(&service);
    service.call(take_any(1), REQUEST_DEADLINE).await.expect("the call needs no token");
    assert_eq!(taken(&lines_seen), [] as [&str; 0], "nobody is asked who they are");
    service.call(RpcRequest::Propose(release(1)), REQUEST_DEADLINE).await.expect("a release");

    let (id, key) = first_of(&service).await;
    assert_eq!(taken(&lines_seen), [format!("anonymous create-token {id} [] answered")]);
    let root = known(&service, &key);
    let call = async |call| service.call_as(&RequestContext::new(root.clone()), call).await;
    call(take_any(2)).await.expect("the lock is granted");
    call(RpcRequest::Propose(Operation::Renew { lease_id: LeaseId(2) }.into()))
        .await
        .expect("the lease is renewed");
    call(RpcRequest::Read(Query::Lease(LeaseId(2)))).await.expect("the lease is read");
    call(take_any(3)).await.expect("the request is answered");
    call(RpcRequest::Propose(release(2))).await.expect("the lock is released");
    let secret = service.revoke_credential(&RequestContext::new(root.clone()), &key).await;
    assert_eq!(secret, Ok(Ok(false)), "the word itself is no id");
    let by = format!("root/{id}");
    assert_eq!(
        taken(&lines_seen),
        [
            format!("{by} acquire [deploy] granted"),
            format!("{by} acquire [deploy] rejected"),
            format!("{by} release [] answered"),
            format!("{by} revoke-token [] answered"),
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn audit_reports_denied_and_abandoned_requests() {
    let (_solo, service) = leader();
    let (root_id, key) = first_of(&service).await;
    let root = known(&service, &key);
    let narrow = vec!["acquire:ci/".parse().expect("the right parses")];
    let (id, key) = service
        .create_credential(&RequestContext::new(root.clone()), new_credential("ci", narrow), false)
        .await
        .expect("the request is answered")
        .expect("the token is created");
    let ci = known(&service, &key.expect("the token has a key").to_text());
    let lines_seen = record_audit(&service);
    let denied = |asked: &str, why: &str| {
        let lines = taken(&lines_seen);
        let begins = format!("ci/{id} {asked} ");
        let fits = lines.len() == 1 && lines[0].starts_with(&begins) && lines[0].contains(why);
        assert!(fits, "{asked}: {lines:?}");
    };
    service
        .call_as(&RequestContext::new(ci.clone()), take_any(1))
        .await
        .expect_err("the permission is missing");
    denied("acquire", "needs `acquire` on `deploy`");
    let read = || crate::rpc::typed::lock(name(), 1);
    service
        .send(&RequestContext::new(ci.clone()), read())
        .await
        .expect_err("the permission is missing");
    denied("read", "needs `inspect`");
    service.read_stale(&ci, read()).await.expect_err("the permission is missing");
    denied("read", "needs `inspect`");
    service
        .permit(&ci, Action::Force, Scope::Name("deploy"))
        .expect_err("the permission is missing");
    denied("force", "needs `force`");
    let verbs = [Action::Inspect, Action::Admin];
    service
        .permit_one_of(&ci, &verbs, format_args!("GET /v1/x"))
        .expect_err("the permission is missing");
    denied("GET /v1/x", "needs `inspect`");
    let shown =
        PresentedCredential::Token("oarkey1-0000000000000000-00000000000000000000000000000000");
    service.identify(shown, format_args!("GET /v1/x")).expect_err("the token is unknown");
    assert!(taken(&lines_seen)[0].starts_with("an unknown token GET /v1/x [] "));
    let nobody = Caller::default();
    service
        .call_as(&RequestContext::new(nobody.clone()), take_any(1))
        .await
        .expect_err("an anonymous call is rejected");
    assert!(taken(&lines_seen)[0].starts_with("anonymous acquire [deploy] "));

    service.call_as(&RequestContext::new(root.clone()), take_any(2)).await.expect("a grant");
    let waits = acquire(4, 60_000, None);
    let request = RequestContext::new(root.clone());
    let waiting = service.call_as(&request, waits);
    assert!(
        tokio::time::timeout(Duration::from_secs(1), waiting).await.is_err(),
        "the request waits"
    );
    let reported = taken(&lines_seen);
    assert_eq!(reported.last(), Some(&format!("root/{root_id} acquire [deploy] unheard")));
}

#[tokio::test(start_paused = true)]
async fn retry_loop_exceeds_audit_budget_but_changes_keep_their_lines() {
    let (_solo, service) = leader();
    let (_, key) = first_of(&service).await;
    let root = known(&service, &key);
    let budgets = Arc::new(Mutex::new(Vec::new()));
    let reported = Arc::clone(&budgets);
    service.on_call(Box::new(move |called| {
        reported.lock().expect("no thread panicked").push(called.budget);
    }));
    let request = RequestContext::new(root.clone());
    for id in 1..=51 {
        service.call_as(&request, take_any(id)).await.expect("the first request is granted");
    }
    service.call_as(&request, RpcRequest::Propose(release(1))).await.expect("the lock is released");
    let expected = [
        [AuditBudget::Within; 11].as_slice(),
        &[AuditBudget::Exceeded; 40],
        &[AuditBudget::Within],
    ];
    assert_eq!(*budgets.lock().expect("no thread panicked"), expected.concat());
    assert_eq!(
        root.account().expect("the caller has an account").rejections(Resource::AuditLines).1,
        40
    );
}

/// Builds an acquire of the default lock that does not wait.
fn take_any(id: u128) -> RpcRequest {
    acquire(id, 0, None)
}
