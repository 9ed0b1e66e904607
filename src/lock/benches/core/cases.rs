//! The benchmark cases. Each prepares its state and then passes only the work to the measurement.

use std::hint::black_box;

use oarlock_core::command::{Command, Entry, Operation};
use oarlock_core::limits::EXPIRIES_PER_ADVANCE_MAX;
use oarlock_core::machine::Machine;
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::LeaseTime;

use crate::codec;
use crate::workload::{
    COMMANDS_PER_ENTRY, acquire, acquires, apply_all, entries, holding, lease_id, open, own_ttl,
    session_id,
};

const FEW: u64 = 1_000;
const MANY: u64 = 1_000_000;
/// The number of locks in the snapshot cases.
const IMAGE: u64 = 20_000;
/// The number of measured commands. With thousands of them, the average includes infrequent costs.
const COMMANDS: u64 = 6_400;
/// The queue length in the case that passes a lock from waiter to waiter.
const WAITING: u64 = 5_000;
/// The number of names that fills the ring and the archive of the history.
const FLOOD: u64 = 240_000;
/// A lease number that is higher than any in the prepared state.
const FRESH: u64 = 10_000_000;

pub(crate) struct Case<'a> {
    pub(crate) name: &'static str,
    /// The number of operations. Results are given for one operation.
    pub(crate) operations: u64,
    pub(crate) work: &'a mut dyn FnMut(),
}

/// The name and the operation count of each case, in execution order. The names are the keys of
/// `baseline.txt`.
pub(crate) const NAMES: &[(&str, u64)] = &[
    ("acquire beside 1,000 locks", COMMANDS),
    ("renew a lease beside 1,000 locks", COMMANDS),
    ("release beside 1,000 locks", COMMANDS),
    ("hand a lock over, 5,000 wait", COMMANDS / 2),
    ("expire a lease", 1_024),
    ("encode an acquire", COMMANDS),
    ("decode an acquire", COMMANDS),
    ("encode a lock's rows from the image", IMAGE),
    ("decode and load a lock's rows", IMAGE),
    ("acquire beside 1,000,000 locks", COMMANDS),
    ("renew a lease beside 1,000,000 locks", COMMANDS),
    ("release beside 1,000,000 locks", COMMANDS),
    ("renew a session beside 1,000,000 sessions", COMMANDS),
    ("use a name once, with a full history", COMMANDS),
];

/// Runs all cases in the order of [`NAMES`].
pub(crate) fn all(mut measure: impl FnMut(Case<'_>)) {
    let mut names = NAMES.iter();
    let mut run = |work: &mut dyn FnMut()| {
        let (name, operations) = *names.next().expect("each case has a name");
        measure(Case { name, operations, work });
    };
    let mut machine = holding(FEW);
    apply_cases(&mut machine, &mut run);
    queue_case(&mut run);
    expiry_case(&mut run);
    codec_cases(&mut run);
    image_cases(&mut run);
    machine = holding(MANY);
    apply_cases(&mut machine, &mut run);
    drop(machine);
    let mut machine = Machine::new();
    open(&mut machine, MANY);
    let renewals = spread_over(MANY)
        .map(|n| Command::from(Operation::RenewSession { session_id: session_id(n) }));
    let renewals = entries(renewals, COMMANDS_PER_ENTRY);
    run(&mut || apply_all(&mut machine, &renewals));
    // This case fragments the heap, which would add instructions to the allocations of later ones.
    new_names_case(&mut run);
    assert!(names.next().is_none(), "each name has a case");
}

/// Returns [`COMMANDS`] numbers that are scattered over `0..count`.
fn spread_over(count: u64) -> impl Iterator<Item = u64> {
    (0..COMMANDS).map(move |number| number * 7_919 % count)
}

fn apply_cases(machine: &mut Machine, run: &mut impl FnMut(&mut dyn FnMut())) {
    let held = machine.rows().count() as u64 / 2;
    let new = acquires(FRESH..FRESH + COMMANDS);
    run(&mut || apply_all(machine, &new));
    let renewals =
        spread_over(held).map(|n| Command::from(Operation::Renew { lease_id: lease_id(n) }));
    let renewals = entries(renewals, COMMANDS_PER_ENTRY);
    run(&mut || apply_all(machine, &renewals));
    let releases = (FRESH..FRESH + COMMANDS)
        .map(|number| Command::from(Operation::Release { lease_id: lease_id(number) }));
    let releases = entries(releases, COMMANDS_PER_ENTRY);
    run(&mut || apply_all(machine, &releases));
}

fn queue_case(run: &mut impl FnMut(&mut dyn FnMut())) {
    let mut machine = Machine::new();
    let claim = |number| acquire(number, "the-one", 3_600_000, own_ttl());
    apply_all(&mut machine, &entries((0..=WAITING).map(claim), COMMANDS_PER_ENTRY));
    let releases =
        (0..COMMANDS / 2).map(|n| Command::from(Operation::Release { lease_id: lease_id(n) }));
    let releases = entries(releases, 1);
    run(&mut || apply_all(&mut machine, &releases));
}

fn expiry_case(run: &mut impl FnMut(&mut dyn FnMut())) {
    let mut machine = holding(1_024);
    // Each `Advance` expires as many leases as its budget allows.
    let advances = (0..1_024_usize.div_ceil(EXPIRIES_PER_ADVANCE_MAX))
        .map(|_| Command::from(Operation::Advance));
    let mut advance = entries(advances, 1);
    for entry in &mut advance {
        entry.commands[0].0 = LeaseTime(120_000_000);
    }
    run(&mut || apply_all(&mut machine, &advance));
    assert_eq!(machine.next_due(), None, "all of them ended");
}

/// Acquires and releases locks under new names, as `oarlock bench names` does.
fn new_names_case(run: &mut impl FnMut(&mut dyn FnMut())) {
    let pair = |number: u64| {
        let name = format!("bench/5f3a9c01/new/{}/{}", number % 64, number / 64);
        let release = Command::from(Operation::Release { lease_id: lease_id(number) });
        [acquire(number, &name, 0, own_ttl()), release]
    };
    let mut machine = Machine::new();
    apply_all(&mut machine, &entries((0..FLOOD).flat_map(pair), COMMANDS_PER_ENTRY));
    let pairs = entries((FLOOD..FLOOD + COMMANDS).flat_map(pair), COMMANDS_PER_ENTRY);
    run(&mut || apply_all(&mut machine, &pairs));
}

fn codec_cases(run: &mut impl FnMut(&mut dyn FnMut())) {
    let log = acquires(0..COMMANDS);
    let encoded: Vec<Vec<u8>> = log.iter().map(codec::encode).collect();
    run(&mut || log.iter().for_each(|entry| drop(black_box(codec::encode(entry)))));
    run(&mut || {
        for bytes in &encoded {
            black_box(codec::decode::<Entry>(bytes).expect("the bytes decode"));
        }
    });
}

fn image_cases(run: &mut impl FnMut(&mut dyn FnMut())) {
    let machine = holding(IMAGE);
    let mut image: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
    run(&mut || {
        let rows = machine.rows().map(|(key, row)| (codec::encode(&key), codec::encode(&row)));
        image = rows.collect();
    });
    run(&mut || {
        let decode = |(key, row): &(Vec<u8>, Vec<u8>)| {
            let key = codec::decode::<RowKey>(key).expect("the bytes decode");
            (key, codec::decode::<Row>(row).expect("the bytes decode"))
        };
        black_box(Machine::from_rows(image.iter().map(decode)).expect("the rows are valid"));
    });
}
