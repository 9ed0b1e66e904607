//! Measures the deduplication table under a sustained rate of finished requests.

use oarlock_core::command::{Command, Entry, LEVEL, Operation};
use oarlock_core::ids::RequestId;
use oarlock_core::machine::Machine;
use oarlock_core::snapshot::RowKey;
use oarlock_core::time::LeaseTime;

use crate::codec;
use crate::scale::resident_bytes;
use crate::workload::{acquire, apply_all, lease_id, name, own_ttl, spread};

/// The lease time between two entries. Each entry has one `Advance`, as under a leader that
/// proposes the next one when the previous one is applied.
const ENTRY_INTERVAL_MS: u64 = 4;
/// Twice the retention time, so that the table fills and is then replaced once.
const DURATION_MS: u64 = 120_000;

/// Acquires and releases `per_second` locks per second of lease time, each with a request id, and
/// prints the size of the table. Panics if a request is rejected. The ids are increasing, like
/// those of the Rust client, unless `is_random` is set.
pub(crate) fn report(per_second: u64, is_random: bool) {
    let per_entry = (per_second * ENTRY_INTERVAL_MS).div_ceil(1_000);
    let mut machine = Machine::new();
    let empty = resident_bytes();
    for round in 0..DURATION_MS / ENTRY_INTERVAL_MS {
        let at = LeaseTime(0).plus_ms(round * ENTRY_INTERVAL_MS);
        let numbers = round * per_entry..(round + 1) * per_entry;
        let acquires = numbers.clone().map(|number| acquire_with_request_id(number, is_random));
        let releases =
            numbers.map(|number| Command::from(Operation::Release { lease_id: lease_id(number) }));
        let commands = acquires
            .chain(releases)
            .chain([Command::from(Operation::Advance)])
            .map(|command| (at, command));
        let entry = Entry { level: LEVEL, wall_ms: 0, commands: commands.collect() };
        apply_all(&mut machine, &[entry]);
    }
    let memory = resident_bytes() - empty;
    let retained = machine.fills().request_ids.used;
    let chunks = machine.rows().filter(|(key, _)| matches!(key, RowKey::RequestTombstones(_)));
    let stored: u64 = chunks.map(|row| codec::encode(&row).len() as u64).sum();
    println!("retained request IDs                    {retained:>8}");
    println!("memory of the core for each             {:>8} bytes", memory / retained);
    println!("stored rows for each                    {:>8} bytes", stored / retained);
}

fn acquire_with_request_id(number: u64, is_random: bool) -> Command {
    let mut command = acquire(number, &name(number % 1_000), 0, own_ttl());
    if let Operation::Acquire(acquire) = &mut command.operation {
        let id = if is_random { spread(number) } else { u128::from(number) };
        acquire.request_id = Some(RequestId(id));
    }
    command
}
