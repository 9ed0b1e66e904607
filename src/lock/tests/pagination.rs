//! Tests that a listing ends its page early when the locks have large metadata or payloads.

use std::collections::BTreeMap;

use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, LEVEL, LeaseLifetime, Mode, Mutation, NewTtl,
    Precondition, Put, Txn, TxnOp,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Payload};
use oarlock_core::limits::{METADATA_BYTES_MAX, PAGE_BYTES_MAX, PAYLOAD_BYTES_MAX};
use oarlock_core::machine::Machine;
use oarlock_core::query::KeyPage;
use oarlock_core::query::listing::PageBuilder;
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Wait};

/// Builds an acquire with metadata of the maximum size.
fn heavy(number: usize) -> Command {
    let text = BTreeMap::from([("k".to_owned(), "v".repeat(METADATA_BYTES_MAX - 1))]);
    Command::from(Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(number as u128 + 1),
            name: LockName::new(&format!("heavy/{number:04}")).expect("the name is valid"),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::new(0).expect("the delay is valid"),
        }),
        owner: Owner::new("me").expect("the owner is valid"),
        lifetime: LeaseLifetime::Forever,
        wait: Wait::new(0).expect("the wait is valid"),
        grace: Grace::new(0).expect("the grace is valid"),
        request_id: None,
        metadata: Metadata::try_from(text).expect("the metadata is valid"),
        extras: None,
    })
}

/// Returns one complete page of the key listing, which shows locks by name and payload.
fn keys(machine: &Machine, prefix: &str, after: Option<&str>) -> KeyPage {
    let mut listing = PageBuilder::new(prefix, after, 1_000);
    machine.list_keys(&mut listing, usize::MAX).break_value().expect("a whole page")
}

/// Follows the cursors of `page` to the end. Returns all names and the number of pages.
fn walk(page: impl Fn(Option<&str>) -> (Vec<LockName>, Option<LockName>)) -> (Vec<String>, usize) {
    let (mut seen, mut pages) = (Vec::new(), 0);
    let mut after: Option<LockName> = None;
    loop {
        let (names, next) = page(after.as_ref().map(LockName::as_str));
        seen.extend(names.iter().map(LockName::to_string));
        pages += 1;
        if next.is_none() {
            return (seen, pages);
        }
        after = next;
    }
}

#[test]
fn page_with_large_metadata_ends_early_and_resumes() {
    let mut machine = Machine::new();
    let count = 600;
    let commands = (0..count).map(|number| (LeaseTime(1), heavy(number))).collect();
    machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("the level is known");
    let all: Vec<String> = (0..count).map(|number| format!("heavy/{number:04}")).collect();
    let locks = walk(|after| {
        let mut listing = PageBuilder::new("heavy/", after, 1_000);
        let page = machine
            .list_locks(&mut listing, usize::MAX)
            .break_value()
            .expect("the page is complete");
        assert!(page.locks.len() * METADATA_BYTES_MAX <= PAGE_BYTES_MAX + METADATA_BYTES_MAX);
        (page.locks.into_iter().map(|lock| lock.name).collect(), page.next)
    });
    assert_eq!(locks, (all.clone(), 3));
    let keys = walk(|after| {
        let page = keys(&machine, "heavy/", after);
        (page.keys.into_iter().map(|(name, _)| name).collect(), page.next)
    });
    assert_eq!(keys, (all, 3));
}

#[test]
fn page_with_large_payloads_ends_early() {
    let mut machine = Machine::new();
    let put = |number: usize| {
        let put = Put {
            lease_id: LeaseId(number as u128 + 1),
            owner: Owner::new("me").expect("the owner is valid"),
            payload: Payload::new(&vec![7; PAYLOAD_BYTES_MAX]).expect("the payload is valid"),
            ttl: NewTtl::Never,
        };
        let name = LockName::new(&format!("{number:04}")).expect("the name is valid");
        let ops =
            vec![TxnOp { name, precondition: Precondition::Free, mutation: Mutation::Put(put) }];
        (LeaseTime(1), Command::from(Txn::new(ops)))
    };
    let commands = (0..40).map(put).collect();
    machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("the level is known");
    assert_eq!(keys(&machine, "", None).keys.len(), PAGE_BYTES_MAX / PAYLOAD_BYTES_MAX);
}
