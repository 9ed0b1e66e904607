//! The cost of scheduled freezes, and the cache of their records.

use std::collections::BTreeMap;
use std::time::Duration;

use oarlock_core::command::{Command, Operation, RecordPrecondition};
use oarlock_core::ids::{LockName, Metadata, Owner, RecordKey};
use oarlock_core::named::HOLDER_KEY;
use tokio::time::sleep;

use super::record_gc::put;
use super::{leader, settle};
use crate::Service;
use crate::access::caller::Caller;
use crate::request::RequestContext;
use crate::schedule::cache::ScheduleCache;
use crate::schedule::calendar::Window;
use crate::schedule::scheduled_freeze::{Schedule, ScheduleStatus, ScheduledFreeze};
use crate::schedule::{WORK, key_of};
use crate::single_node::{self, SingleNode};

/// Returns the schedule for an entry of a freeze file. The test clock starts at midnight.
fn entry(service: &Service, number: usize, every: &str) -> ScheduledFreeze {
    let holder = BTreeMap::from([(HOLDER_KEY.to_owned(), format!("f{number}"))]);
    service.new_plan(
        None,
        LockName::new(&format!("team{number}/")).expect("the name is valid"),
        Owner::new("me").expect("the owner is valid"),
        Metadata::try_from(holder).expect("the metadata is valid"),
        Vec::new(),
        Schedule::Weekly { every: every.to_owned(), zone: "UTC".to_owned() },
    )
}

async fn create(service: &Service, number: usize, every: &str) {
    let plan = entry(service, number, every);
    service
        .plan_freeze(&RequestContext::default(), plan)
        .await
        .expect("the request is answered")
        .expect("the plan is stored");
    // Let the scheduler run, as it does between the requests of a real client.
    settle().await;
}

/// Applies a file with this many entries, and returns the work that it has cost.
async fn apply_file(service: &Service, entries: usize) -> usize {
    WORK.set(0);
    for number in 0..entries {
        create(service, number, "daily 03:00 to 03:01").await;
    }
    WORK.get()
}

#[tokio::test(start_paused = true)]
async fn work_for_freeze_file_is_linear_in_its_schedules() {
    let (_node, service) = leader();
    let one = apply_file(&service, 1).await;
    assert!(one > 0);
    let first_run = apply_file(&service, 50).await;
    let unchanged = apply_file(&service, 50).await;
    assert!(first_run.max(unchanged) <= 50 * one, "{one}, {first_run}, {unchanged}");
}

#[tokio::test(start_paused = true)]
async fn status_and_listing_do_not_evaluate_unchanged_schedules() {
    let (_node, service) = leader();
    apply_file(&service, 5).await;
    WORK.set(0);
    service.metrics_state();
    assert_eq!(service.plans(&Caller::default(), |_| true, service.wall_ms()).len(), 5);
    assert_eq!(WORK.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn new_schedule_starts_before_next_pass_of_scheduler() {
    let (_node, service) = leader();
    let status = || service.plans(&Caller::default(), |_| true, service.wall_ms())[0].1;
    sleep(Duration::from_secs(10)).await;
    let mut plan = entry(&service, 0, "");
    let from_ms = service.wall_ms() + 5_000;
    let window = Window { from_ms, until_ms: from_ms + 60_000 };
    plan.when = Schedule::Once(window);
    service
        .plan_freeze(&RequestContext::default(), plan)
        .await
        .expect("the request is answered")
        .expect("the plan is stored");
    assert_eq!(status(), ScheduleStatus::Pending);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(status(), ScheduleStatus::Active);
}

fn delete(node: &SingleNode, id: &str) {
    let key = RecordKey::new(&key_of(id)).expect("the key is valid");
    let command = Command::from(Operation::PutRecord {
        key,
        value: None,
        precondition: RecordPrecondition::Anything,
    });
    node.apply(command).expect("the entry is applied");
}

/// No outcome reaches this cache, as after a snapshot. A gap of more than 256 changes also makes the
/// state machine forget which records have changed.
#[tokio::test(start_paused = true)]
async fn schedule_cache_follows_state_without_notifications() {
    for unrelated_changes in [0, 300] {
        let node = SingleNode::new();
        let service = single_node::serve(&node);
        let store = |number: usize, id: &str| {
            let mut plan = entry(&service, number, "daily 03:00 to 03:01");
            plan.id = id.to_owned();
            plan.maker = Some("shop".to_owned());
            put(&node, &key_of(id), &serde_json::to_string(&plan).expect("the value serializes"));
            plan
        };
        let cache = ScheduleCache::default();
        let gone = [store(0, "a"), store(1, "b"), store(2, "c")];
        assert_eq!(cache.current(node.as_ref()).count_made_by("shop"), 3);
        delete(&node, "a");
        assert_eq!(cache.current(node.as_ref()).count(), 2, "a deletion has no revision");
        delete(&node, "b");
        let replacement = store(3, "b");
        delete(&node, "c");
        for number in 0..unrelated_changes {
            put(&node, &format!("other/{number}"), "1");
        }
        let schedules = cache.current(node.as_ref());
        assert_eq!((schedules.count(), schedules.count_made_by("shop")), (1, 1));
        assert!(gone.iter().all(|plan| schedules.replaced_by(plan).is_none()));
        assert_eq!(
            schedules.replaced_by(&replacement).expect("the plan is stored").plan,
            replacement
        );
    }
}
