//! Requests that are cancelled while their calls wait for a leader, or while the leader has them.

use std::sync::atomic::{AtomicUsize, Ordering};

use oarlock_core::command::{Change, Expect, NewTtl, Put, Step, Transact};
use oarlock_core::ids::Payload;

use super::*;
use crate::observer::Observer;
use crate::request::Cancellation;

#[derive(Default)]
struct UnreadGrants(AtomicUsize);

impl Observer for UnreadGrants {
    fn grant_unread(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn put(value: &str) -> Change {
    let (owner, payload) = (Owner::new("me").expect("an owner"), payload(value));
    Change::Put(Put { lease_id: LeaseId(7), owner, payload, ttl: NewTtl::Never })
}

fn payload(value: &str) -> Payload {
    Payload::new(value.as_bytes()).expect("a payload")
}

fn step(expect: Expect, change: Change) -> Call {
    let steps = vec![Step { name: name(), expect, change }];
    Call::Propose(Command::Transact(Transact { steps, messages: Vec::new() }))
}

pub(super) fn is_held(solo: &Solo) -> bool {
    solo.with_machine(|machine| machine.lock(&name(), 0, 0).holder_count > 0)
}

/// Makes a call without a leader, whose client hangs up before the next one leads.
pub(super) async fn left_before(
    solo: &Solo,
    service: &Service<Solo>,
    call: Call,
) -> Result<(), ServiceError> {
    let cancellation = Cancellation::default();
    let request = Request::default().until(&cancellation);
    solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let (answer, ()) = tokio::join!(service.call_as(&request, call), async {
        sleep(Duration::from_millis(400)).await;
        cancellation.cancel();
        sleep(Duration::from_secs(1)).await;
        solo.set_leadership(serves(3));
    });
    answer.map(drop)
}

#[tokio::test(start_paused = true)]
async fn a_client_that_left_before_an_election_ended_gets_no_lock() {
    let (solo, service) = leader();
    for call in [
        acquire(101, 0, None),
        acquire(102, 0, Some(5)),
        acquire(103, 60_000, None),
        step(Expect::Free, put("a")),
        step(Expect::Anything, put("a")),
    ] {
        let answer = left_before(&solo, &service, call).await;
        assert_eq!(answer, Err(ServiceError::NoLeader));
        assert!(!is_held(&solo));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_given_back_after_its_client_left_unless_a_later_holder_could_lose_it() {
    let (solo, service) = leader();
    let delete = |expect| step(expect, Change::Release);
    granted(&service, acquire(101, 0, None)).await;
    left_before(&solo, &service, Call::Propose(release(101))).await.expect("released");
    assert!(!is_held(&solo));
    ask(&service, step(Expect::Free, put("a"))).await.expect("an outcome");
    let answer = left_before(&solo, &service, delete(Expect::Anything)).await;
    assert_eq!(answer, Err(ServiceError::NoLeader));
    left_before(&solo, &service, delete(Expect::Is(payload("b")))).await.expect("an outcome");
    assert!(is_held(&solo), "it belongs to another client now");
    left_before(&solo, &service, delete(Expect::Is(payload("a")))).await.expect("an outcome");
    assert!(!is_held(&solo));
}

/// The leader grants a lock, and its answer is lost together with the client.
#[tokio::test(start_paused = true)]
async fn a_lock_that_only_the_lost_answer_names_is_given_back_and_any_other_is_counted() {
    for (call, is_given_back) in [
        (acquire(101, 0, None), true),
        (acquire(101, 0, Some(5)), false),
        (step(Expect::Free, put("a")), false),
    ] {
        let pair = follower_of(&[ForwardFailure::BrokenAfter]);
        let unread = Arc::new(UnreadGrants::default());
        let observer = Arc::clone(&unread);
        let follower = Arc::clone(&pair.follower);
        let near = Service::new(follower, observer, counting_ids(), Options::default());
        let cancellation = Cancellation::default();
        let request = Request::default().until(&cancellation);
        let (answer, ()) = tokio::join!(near.call_as(&request, call), async {
            cancellation.cancel();
        });
        assert_eq!(answer.is_err_and(|error| error.is_not_done()), is_given_back);
        assert_eq!(is_held(&pair.far_solo), !is_given_back);
        assert_eq!(unread.0.load(Ordering::Relaxed), usize::from(!is_given_back));
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_dropped_while_the_leader_has_it_is_counted() {
    let pair = follower_of(&[ForwardFailure::Hangs]);
    let unread = Arc::new(UnreadGrants::default());
    let (follower, observer) = (Arc::clone(&pair.follower), Arc::clone(&unread));
    let near = Service::new(follower, observer, counting_ids(), Options::default());
    let request = Request::default().until(&Cancellation::default());
    let call = near.call_as(&request, acquire(101, 0, None));
    let _given_up = tokio::time::timeout(Duration::from_millis(400), call).await;
    assert_eq!(unread.0.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn no_call_for_a_lock_begins_behind_one_that_took_all_its_time() {
    let (solo, service) = leader();
    let patience = Duration::from_secs(2);
    let mut request = Request::default().within(patience);
    request.begin_series();
    solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    let began = Instant::now();
    for id in 101..110 {
        let answer = service.call_as(&request, acquire(id, 0, None)).await;
        assert_eq!(answer.map(drop), Err(ServiceError::NoLeader));
    }
    assert_eq!(began.elapsed(), patience);
    request.begin_series();
    solo.set_leadership(serves(3));
    service.call_as(&request, acquire(101, 0, None)).await.expect("the next request");
    assert!(is_held(&solo));
}
