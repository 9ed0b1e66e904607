//! Requests that take multiple commands or multiple chunks of a read.

use oarlock_core::ids::Token;
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::overview::OverviewParams;

use super::*;

/// Builds an acquire of `lock` in the given mode.
fn taken(id: u128, lock: &LockName, mode: Mode) -> Command {
    let mut acquire = acquire_in(acquire_for(60_000, id, 0, None));
    let claim = claim_of(&mut acquire);
    (claim.name, claim.mode) = (lock.clone(), mode);
    Command::from(acquire)
}

#[tokio::test(start_paused = true)]
async fn force_release_of_all_ends_every_existing_grant() {
    let (node, service) = leader();
    for id in 0..700 {
        node.apply(taken(id, &name(), Mode::Shared)).expect("the entry is applied");
    }
    let reason = Reason::new("stuck").expect("the reason is valid");
    let force = |target, lock_delay| {
        Command::from(Operation::ForceRelease {
            name: name(),
            target,
            lock_delay,
            reason: reason.clone(),
        })
    };
    let outcome = submit(&service, RpcRequest::Propose(force(ForceTarget::All, None))).await;
    let Ok(Outcome::ForceReleased(ended)) = outcome else { panic!("{outcome:?}") };
    let tokens: Vec<Token> = ended.iter().filter_map(|ended| ended.token).collect();
    assert_eq!(tokens, (1..=700).map(Token).collect::<Vec<_>>());
    let inspect = || node.with_machine(|machine| machine.lock(&name(), 0, 0));
    assert!(inspect().holder_count == 0 && inspect().closed_until.is_some());

    let open = force(ForceTarget::Token(Token(700)), Some(LockDelay::NONE));
    let opened = submit(&service, RpcRequest::Propose(open)).await;
    assert_eq!(opened, Ok(Outcome::ForceReleased(vec![])));
    assert_eq!(inspect().closed_until, None);
}

#[tokio::test(start_paused = true)]
async fn scan_of_all_locks_yields_between_chunks() {
    let (node, service) = leader();
    let own = |id: u128| LockName::new(&format!("own/{id}")).expect("the name is valid");
    for id in 0..40_000 {
        node.apply(taken(id, &own(id), Mode::Exclusive)).expect("the entry is applied");
    }
    // Moves the first grant into the history.
    node.apply(release(0)).expect("the entry is applied");
    let started = Instant::now();
    let submit = async |query| {
        let response =
            service.call(RpcRequest::Read(query), REQUEST_DEADLINE).await.expect("a response");
        response.body
    };
    let ResponseBody::Grant(Some(grant)) = submit(Query::Token(Token(39_000))).await else {
        panic!("the held token is not found")
    };
    assert_eq!(grant.name, own(38_999));
    assert!(started.elapsed() >= Duration::from_millis(2), "the query pauses between chunks");
    let ResponseBody::Grant(Some(grant)) = submit(Query::Token(Token(1))).await else {
        panic!("the past token is not found")
    };
    assert_eq!((grant.name, grant.end.is_some()), (own(0), true));

    let started = Instant::now();
    let page = Query::Locks { prefix: "own/".to_owned(), after: None, limit: 1_000 };
    let ResponseBody::Locks(page) = submit(page).await else { panic!("expected a page") };
    assert_eq!(
        (page.locks.len(), page.next.as_ref()),
        (1_000, page.locks.last().map(|lock| &lock.name))
    );
    assert!(started.elapsed() >= Duration::from_millis(2), "the query pauses between chunks");
}

#[tokio::test(start_paused = true)]
async fn recent_grants_are_bounded_and_read_in_chunks() {
    let (node, service) = leader();
    let own = |id: u128| LockName::new(&format!("own/{}", id % 3)).expect("the name is valid");
    for id in 0..10_300 {
        node.apply(taken(id, &own(id), Mode::Exclusive)).expect("the entry is applied");
        node.apply(release(id)).expect("the entry is applied");
    }
    let submit = async |asked: NameRange, after| {
        let found = service.recent_grants(&Caller::default(), asked, after).await;
        found.expect("the request is answered")
    };
    let all = || NameRange::Prefix("own/".to_owned());
    let started = Instant::now();
    let found = submit(all(), 0).await;
    assert!(started.elapsed() >= Duration::from_millis(2), "the query pauses between chunks");
    assert_eq!((found.grants.len(), found.has_more), (10_000, true));
    assert_eq!(found.grants.first().map(|grant| grant.token), Some(Token(10_300)));
    let since = submit(all(), found.next).await;
    assert!(since.grants.len() < 1_000 && !since.has_more, "{}", since.grants.len());
    assert_eq!(since.grants.first(), found.grants.first());
    let one = submit(NameRange::Lock(own(1)), 0).await;
    assert_eq!((one.grants.len(), one.has_more), (3_433, false));
}

#[tokio::test(start_paused = true)]
async fn search_fails_after_request_deadline() {
    let (node, service) = leader();
    for id in 0..8_000 {
        let lock = LockName::new(&format!("own/{id}")).expect("the name is valid");
        node.apply(taken(id, &lock, Mode::Exclusive)).expect("the entry is applied");
    }
    let caller = Caller::default();
    let overview = || service.overview(&caller, "own/", OverviewParams::default());

    // The deadline passes during the first pause between two chunks.
    let (late, ()) = tokio::join!(biased; overview(), tokio::time::advance(REQUEST_DEADLINE));
    assert!(matches!(late, Err(ServiceError::Overloaded(_))));
    let retried = overview().await.expect("the retry succeeds");
    assert_eq!(retried.body.counts.held_count, 8_000);
}
