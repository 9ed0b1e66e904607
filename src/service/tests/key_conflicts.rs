//! Read-modify-write closures whose keys another client changes all the time.

use oarlock_core::command::{Mutation, NewTtl, Put};
use oarlock_core::ids::Payload;
use oarlock_core::limits::STEPS_PER_TRANSACT_MAX_AT_LEVEL_5;
use oarlock_core::query::KeyView;
use oarlock_core::time::PayloadTtl;

use super::*;
use crate::gateway::kv::{KeySnapshot, ReadFreshness, TxnDecision, WriteSet, token_of};

/// The time of a run that outlasts the latches of its first conflict.
const SLOW_RUN: Duration = Duration::from_millis(300);
const RENEWED_TTL_MS: u64 = 60_000;

fn key(name: &str) -> LockName {
    LockName::new(name).expect("the name is valid")
}

fn ttl(ms: u64) -> NewTtl {
    NewTtl::Ms(PayloadTtl::new(ms).expect("the TTL is valid"))
}

/// Gives a key a new value, and with it a new fencing token.
async fn replace(service: &Service, name: &LockName, ttl_ms: u64) {
    let lease_id = service.mint_lease_id();
    let payload = Payload::new(lease_id.to_string().as_bytes()).expect("the payload is valid");
    let owner = Owner::new("rival").expect("the owner is valid");
    let put = Mutation::Put(Put { lease_id, owner, payload, ttl: ttl(ttl_ms) });
    let write = |_| {
        let by_name = [(name.clone(), put.clone())].into();
        std::future::ready(Ok(TxnDecision::Done((), WriteSet { by_name, ..WriteSet::default() })))
    };
    let request = RequestContext::default();
    let committed = service.compute(&request, [name.clone()].into(), write).await;
    committed.expect("the request is answered").expect("the entry commits");
}

/// Creates the key `hot`, and replaces it every few milliseconds until the test ends.
async fn start_rival(service: &Arc<Service>) {
    replace(service, &key("hot"), 30_000).await;
    let service = Arc::clone(service);
    tokio::spawn(async move {
        loop {
            sleep(Duration::from_millis(3)).await;
            replace(&service, &key("hot"), 30_000).await;
        }
    });
}

/// Returns the writes that renew all held keys of a snapshot.
fn renewal(keys: &KeySnapshot) -> WriteSet {
    let held = keys.views.iter().filter(|(_, view)| token_of(view).is_some());
    let change = Mutation::Write { payload: None, ttl: ttl(RENEWED_TTL_MS) };
    let by_name = held.map(|(name, _)| (name.clone(), change.clone())).collect();
    WriteSet { by_name, ..WriteSet::default() }
}

/// Renews `hot` and `quiet` with a slow closure that reads too many keys for one transaction.
/// Returns the number of keys that it found held.
async fn renew_slowly(service: &Service) -> usize {
    let run = |keys: Arc<KeySnapshot>| async move {
        sleep(SLOW_RUN).await;
        let changes = renewal(&keys);
        Ok(TxnDecision::Renews(changes.by_name.len(), changes))
    };
    let request = RequestContext::default();
    let absent = (0..STEPS_PER_TRANSACT_MAX_AT_LEVEL_5).map(|at| key(&format!("absent-{at}")));
    let names = absent.chain([key("hot"), key("quiet")]).collect();
    let committed = service.compute(&request, names, run).await;
    committed.expect("the entry commits").expect("the entry commits").value
}

#[tokio::test(start_paused = true)]
async fn closure_keeps_its_latches_when_conflict_reveals_further_key() {
    let (_node, service) = leader();
    start_rival(&service).await;
    let run = |keys: Arc<KeySnapshot>| async move {
        sleep(Duration::from_millis(10)).await;
        // Only the state that a conflict returns has this freshness.
        if keys.age == ReadFreshness::Leader {
            let new_reader = key(&format!("reader-{}", keys.views.len()));
            return Ok(TxnDecision::Reads(vec![new_reader]));
        }
        Ok(TxnDecision::Done(keys.views.len(), renewal(&keys)))
    };

    let request = RequestContext::default();
    let committed = service.compute(&request, [key("hot")].into(), run).await;
    assert_eq!(committed.expect("the entry commits").expect("the entry commits").value, 2);
}

#[tokio::test(start_paused = true)]
async fn slow_closure_commits_atomically_although_its_key_is_contended() {
    for is_renewal in [false, true] {
        let (_node, service) = leader();
        start_rival(&service).await;
        let service = &service;
        let run = |keys: Arc<KeySnapshot>| async move {
            sleep(SLOW_RUN).await;
            let read_token = token_of(&keys.views[&key("hot")]);
            let is_unchanged = read_token == token_of(&service.local_key(&key("hot")));
            let decision = if is_renewal { TxnDecision::Renews } else { TxnDecision::Done };
            Ok(decision(is_unchanged, renewal(&keys)))
        };

        let request = RequestContext::default();
        let committed = service.compute(&request, [key("hot")].into(), run).await;
        assert!(
            committed.expect("the entry commits").expect("the entry commits").value,
            "{is_renewal}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn large_renewal_commits_although_one_key_is_replaced_during_every_run() {
    let (_node, service) = leader();
    start_rival(&service).await;
    replace(&service, &key("quiet"), 30_000).await;

    assert_eq!(renew_slowly(&service).await, 2);
    let remaining_ms = |name| match service.local_key(&key(name)) {
        KeyView::Held { remaining_ms, .. } => remaining_ms.expect("the key has a TTL"),
        view => panic!("{name} is {view:?}"),
    };
    assert!(remaining_ms("quiet") > 30_000);
    assert!(remaining_ms("hot") <= 30_000, "the rival's grant must not be renewed");
}

#[tokio::test(start_paused = true)]
async fn large_renewal_with_nothing_left_to_commit_releases_its_latches() {
    let (_node, service) = leader();
    start_rival(&service).await;
    assert_eq!(renew_slowly(&service).await, 1);

    let started = Instant::now();
    replace(&service, &key("hot"), 30_000).await;
    assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn large_renewal_never_reports_key_that_expired_during_its_run() {
    // One of these TTLs ends during each run of the closure.
    for ttl_ms in (150..2_000).step_by(300) {
        let (_node, service) = leader();
        start_rival(&service).await;
        replace(&service, &key("quiet"), ttl_ms).await;

        let reports_both = renew_slowly(&service).await == 2;
        let is_held = token_of(&service.local_key(&key("quiet"))).is_some();
        assert_eq!(reports_both, is_held, "with a TTL of {ttl_ms} ms");
    }
}

/// Takes units from the key `units`, as the script of a semaphore does. Returns whether there were
/// enough.
async fn take_units(service: &Service, count: usize, run_time: Duration) -> bool {
    let run = |keys: Arc<KeySnapshot>| async move {
        sleep(run_time).await;
        let units = match &keys.views[&key("units")] {
            KeyView::Held { payload, .. } => payload.as_bytes(),
            KeyView::Free | KeyView::Other(_) => &[],
        };
        let mutation = match units.get(count..) {
            None => return Ok(TxnDecision::Done(false, WriteSet::default())),
            Some([]) => Mutation::Release,
            Some(rest) => {
                let payload = Payload::new(rest).expect("the payload is valid");
                Mutation::Write { payload: Some(payload), ttl: NewTtl::Keep }
            }
        };
        let by_name = [(key("units"), mutation)].into();
        Ok(TxnDecision::Done(true, WriteSet { by_name, ..WriteSet::default() }))
    };
    let committed = service.compute(&RequestContext::default(), [key("units")].into(), run).await;
    committed.expect("the request is answered").expect("the entry commits").value
}

#[tokio::test(start_paused = true)]
async fn losers_of_a_race_do_not_wait_for_each_other() {
    const ROUND_TRIP: Duration = Duration::from_millis(10);
    // The first two racers may want several units, so that one loses while the others can still win.
    for (units, first_counts, expected_winners) in [(1, 1, 1), (5, 1, 5), (5, 3, 3)] {
        let (node, service) = leader();
        node.delay_commits(ROUND_TRIP);
        let owner = Owner::new("racer").expect("the owner is valid");
        let payload = Payload::new(&vec![b'u'; units]).expect("the payload is valid");
        let put = service.put_payload(owner, payload);
        let create = |_| {
            let by_name = [(key("units"), put.clone())].into();
            std::future::ready(Ok(TxnDecision::Done(
                (),
                WriteSet { by_name, ..WriteSet::default() },
            )))
        };
        let created =
            service.compute(&RequestContext::default(), [key("units")].into(), create).await;
        created.expect("the request is answered").expect("the entry commits");

        let started = Instant::now();
        let racers = (0..100).map(|number| {
            take_units(&service, if number < 2 { first_counts } else { 1 }, ROUND_TRIP)
        });
        let winners = futures_util::future::join_all(racers).await.into_iter().filter(|won| *won);

        assert_eq!(winners.count(), expected_winners);
        assert!(started.elapsed() <= 15 * ROUND_TRIP, "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn racers_whose_gateway_hangs_delay_winner_by_one_timeout() {
    let (node, service) = leader();
    node.delay_commits(Duration::from_millis(10));
    let owner = Owner::new("racer").expect("the owner is valid");
    let payload = Payload::new(b"u").expect("the payload is valid");
    let put = service.put_payload(owner, payload);

    // Every racer finds the key free, and hangs if it has to compute again.
    let mut racers = tokio::task::JoinSet::new();
    for _ in 0..30 {
        let (service, put) = (Arc::clone(&service), put.clone());
        racers.spawn(async move {
            let run = |keys: Arc<KeySnapshot>| {
                let by_name = [(key("units"), put.clone())].into();
                async move {
                    if keys.views[&key("units")] != KeyView::Free {
                        std::future::pending::<()>().await;
                    }
                    Ok(TxnDecision::Done((), WriteSet { by_name, ..WriteSet::default() }))
                }
            };
            service.compute(&RequestContext::default(), [key("units")].into(), run).await.is_ok()
        });
    }
    let has_won = racers.join_next().await.expect("a racer ends").expect("the task succeeds");
    assert!(has_won);

    let started = Instant::now();
    assert!(take_units(&service, 1, Duration::ZERO).await);
    assert!(started.elapsed() < Duration::from_millis(400), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn writer_that_disconnects_after_conflict_frees_its_latch() {
    let (node, service) = leader();
    node.delay_commits(Duration::from_millis(10));
    let cancellation = crate::request::Cancellation::default();
    let context = RequestContext::default().until(&cancellation);
    let owner = Owner::new("gone").expect("the owner is valid");
    let put = service.put_payload(owner, Payload::new(b"1").expect("the payload is valid"));

    // The first run conflicts with the other writer, and the client disconnects during the second.
    let run = |keys: Arc<KeySnapshot>| {
        if keys.views[&key("hot")] != KeyView::Free {
            cancellation.cancel();
        }
        let by_name = [(key("hot"), put.clone())].into();
        std::future::ready(Ok(TxnDecision::Done((), WriteSet { by_name, ..WriteSet::default() })))
    };
    let hot = key("hot");
    let abandoned = service.compute(&context, [key("hot")].into(), run);
    let ((), result) = tokio::join!(biased; replace(&service, &hot, 30_000), abandoned);
    assert!(matches!(result, Err(ServiceError::NoLeader)), "the abandoned write must stop");

    let started = Instant::now();
    replace(&service, &hot, 30_000).await;
    assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
}
