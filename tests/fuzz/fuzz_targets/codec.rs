//! Fuzzes the storage codec. Input is either rejected or decodes to a value that survives a round
//! trip. Any decoded log entry must be safe to apply, because the state machine accepts every
//! command.

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, Failure, LEVEL, LeaseLifetime, Mode, Operation,
    ReleaseKept, ReportFailure,
};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner, Pipeline, Reason, RequestId};
use oarlock_core::machine::Machine;
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Ttl, Wait};
use oarlock_storage::codec;

pub(crate) fn run(data: &[u8]) {
    if let Ok(frame) = codec::parse(data, 0) {
        let mut again = Vec::new();
        codec::frame(frame.kind, 0, &mut again, |bytes| bytes.extend_from_slice(frame.payload));
        assert!(data.starts_with(&again), "a frame has one form");
    }
    if let Ok(key) = codec::decode::<RowKey>(data) {
        assert_eq!(codec::decode::<RowKey>(&codec::encode(&key)).ok(), Some(key));
    }
    if let Ok(row) = codec::decode::<Row>(data) {
        assert_eq!(codec::decode::<Row>(&codec::encode(&row)).ok(), Some(row));
    }
    if let Ok(entry) = codec::decode::<Entry>(data) {
        assert_eq!(codec::decode::<Entry>(&codec::encode(&entry)).ok().as_ref(), Some(&entry));
        let mut machine = Machine::new();
        if machine.apply(&entry).is_ok() {
            machine.check().expect("the invariants hold after any entry");
        }
    }
}

/// Returns a log entry with various commands, and a frame that contains it.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let name = LockName::new("deploy/prod").expect("the name is valid");
    let acquire = |id: u128| Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(id),
            name: name.clone(),
            mode: if id.is_multiple_of(2) { Mode::Shared } else { Mode::Exclusive },
            lock_delay: LockDelay::new(50).expect("the delay is valid"),
        }),
        owner: Owner::new("me").expect("the owner is valid"),
        lifetime: LeaseLifetime::Ttl(Ttl::new(1_000).expect("the TTL is valid")),
        wait: Wait::new(5_000).expect("the wait is valid"),
        grace: Grace::new(100).expect("the grace is valid"),
        request_id: Some(RequestId(id + 7)),
        metadata: Metadata::default(),
        extras: None,
    };
    let pipeline = Some(Pipeline::new("main").expect("the pipeline is valid"));
    let build = AcquireOptions { build: Some(7), pipeline, ..AcquireOptions::default() };
    let report = ReportFailure {
        lease_ids: vec![LeaseId(3)],
        failure: Failure::Stopped,
        reason: Reason::new("exit code 3").expect("the reason is valid"),
        keeps_locks: true,
    };
    let release = ReleaseKept { name: name.clone(), identity: None, request_id: RequestId(1) };
    let commands = vec![
        (LeaseTime(1), Command::from(acquire(1))),
        (LeaseTime(2), Command::from(acquire(2))),
        (LeaseTime(3), Command::from(Operation::Renew { lease_id: LeaseId(1) })),
        (LeaseTime(4), Command::from(Operation::Release { lease_id: LeaseId(1) })),
        (LeaseTime(5), Command::from(acquire(3).with_options(build))),
        (LeaseTime(6), Command::from(Operation::Release { lease_id: LeaseId(2) })),
        (LeaseTime(7), Command::from(report)),
        (LeaseTime(8), Command::from(acquire(4))),
        (LeaseTime(9), Command::from(Operation::DetachClosed { lease_id: LeaseId(4) })),
        (LeaseTime(10), Command::from(release)),
        (LeaseTime(900_000), Command::from(Operation::Advance)),
        (LeaseTime(900_000), Command::from(Operation::DetachAll)),
    ];
    let entry = codec::encode(&Entry { level: LEVEL, wall_ms: 0, commands });
    let mut frame = Vec::new();
    codec::frame(1, 0, &mut frame, |bytes| bytes.extend_from_slice(&entry));
    vec![entry, frame]
}
