//! Tests of the work pool's scheduling. They count jobs and never measure time.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};

use super::threads::QUEUED_JOBS_MAX;
use super::*;
use crate::access::caller::Identity;
use crate::identity::auth::access_token::AccessToken;
use crate::identity::auth::credential::tests::credential;

fn pool() -> WorkPool {
    let cpu = Cpu::default();
    WorkPool { threads: Arc::new(PoolThreads::with_thread_count(cpu, 1)), ..WorkPool::new(cpu) }
}

fn caller(name: &str) -> Caller {
    let credential = credential(&AccessToken::new(1, 2), name, &["acquire"]);
    Caller::new(Some(Arc::new(Identity::new(credential))))
}

/// Polls a job once, which queues it.
fn queued<'a, T>(job: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    let mut job = job.boxed();
    assert!((&mut job).now_or_never().is_none());
    job
}

/// Occupies the pool's only thread until the sender is dropped.
fn occupy<'a>(work: &'a Work<'a>) -> (SyncSender<()>, BoxFuture<'a, Result<bool, ServiceError>>) {
    let ((release, released), (start, started)) = (sync_channel(0), sync_channel(0));
    let job = queued(work.run(move || start.send(()).is_ok() && released.recv().is_ok()));
    started.recv().expect("the job starts");
    (release, job)
}

fn burn(time: Duration) {
    let end = thread_cpu_time() + time;
    while thread_cpu_time() < end {}
}

#[tokio::test(start_paused = true)]
async fn tenant_with_least_cpu_runs_first() {
    for (heavy, light) in [(caller("heavy"), caller("light")), Default::default()] {
        let pool = pool();
        let [heavy, light] = [(heavy, 1), (light, 2)]
            .map(|(caller, id)| pool.start(&caller, Some(id)).expect("no quota applies"));
        heavy.run(|| burn(Duration::from_millis(1))).await.expect("the work finishes");
        let (release, _running) = occupy(&heavy);
        let order = Arc::new(Mutex::new(Vec::new()));
        let jobs = [(&heavy, "heavy"), (&heavy, "heavy"), (&light, "light")].map(|(work, name)| {
            let order = Arc::clone(&order);
            queued(work.run(move || lock(&order).push(name)))
        });
        drop(release);
        join_all(jobs).await;
        assert_eq!(*lock(&order), ["light", "heavy", "heavy"]);
    }
}

#[tokio::test]
async fn full_queue_rejects_only_its_tenant() {
    let pool = pool();
    let [full, other] = ["full", "other"].map(|name| pool.start_over_quota(&caller(name), None));
    let (release, _running) = occupy(&full);
    let mut jobs: Vec<_> = (0..QUEUED_JOBS_MAX).map(|_| queued(full.run(|| ()))).collect();
    assert!(matches!(full.run(|| ()).await, Err(ServiceError::Overloaded(_))));
    jobs.push(queued(other.run(|| ())));
    drop(release);
    assert!(join_all(jobs).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn full_queue_accepts_step() {
    let pool = pool();
    let work = pool.start_over_quota(&Caller::default(), None);
    let (release, _running) = occupy(&work);
    let steps: Vec<_> = (0..=QUEUED_JOBS_MAX).map(|_| queued(work.run_step(|| ()))).collect();
    drop(release);
    assert!(join_all(steps).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn short_job_leaves_runtime_thread_until_budget_is_repaid() {
    let (pool, noisy) = (pool(), caller("noisy"));
    let [work, other] =
        [&noisy, &caller("other")].map(|caller| pool.start_over_quota(caller, None));
    let here = thread::current().id();
    let is_inline = move || thread::current().id() == here;
    work.run_short(|| burn(Duration::from_millis(6))).await.expect("the work finishes");
    assert_eq!(work.run_short(is_inline).await, Ok(false));
    assert_eq!(other.run_short(is_inline).await, Ok(true));
    assert!(noisy.account().is_some_and(|account| account.used(Resource::Cpu) > 0));
    sleep(Duration::from_mins(1)).await;
    assert_eq!(work.run_short(is_inline).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn new_anonymous_connection_gets_no_new_inline_budget() {
    let pool = pool();
    let [first, second] = [1, 2].map(|id| pool.start_over_quota(&Caller::default(), Some(id)));
    let here = thread::current().id();
    first.run_short(|| burn(Duration::from_millis(6))).await.expect("the work finishes");
    assert_eq!(second.run_short(move || thread::current().id() == here).await, Ok(false));
}

#[tokio::test(start_paused = true)]
async fn endless_or_panicking_job_does_not_block_other_jobs() {
    let pool = pool();
    let work = pool.start_over_quota(&Caller::default(), None);
    let _endless = queued(work.run_in_steps(|| ControlFlow::<()>::Continue(())));
    assert!(work.run::<()>(|| std::panic::resume_unwind(Box::new(()))).await.is_err());
    assert_eq!(work.run(|| 7).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn searches_of_one_tenant_take_one_turn_together() {
    let pool = pool();
    let [many, one] = ["many", "one"].map(|name| pool.start_over_quota(&caller(name), None));
    let order = Mutex::new(Vec::new());
    let chunks = [&many; 20].map(|work| (work, "many")).into_iter().chain([(&one, "one")]);
    let chunks = chunks.map(|(work, name)| {
        let order = &order;
        work.search_chunk(move || {
            burn(Duration::from_micros(10));
            lock(order).push(name);
        })
    });
    join_all(chunks).await;
    assert_eq!(lock(&order)[..3], ["many", "many", "one"]);
}

#[tokio::test(start_paused = true)]
async fn slow_search_chunk_delays_next_chunk_only_briefly() {
    let pool = pool();
    let work = pool.start_over_quota(&Caller::default(), None);
    work.search_chunk(|| burn(SEARCH_PAUSE_MAX)).await;
    assert!(timeout(2 * SEARCH_PAUSE_MAX, work.search_chunk(|| ())).await.is_ok());
}
