//! A stream shows every event once, in order and as the log has it, or reports a gap. It never
//! skips events silently.

use std::collections::BTreeMap;

use oarlock_storage::codec;

use super::{Entry, Invariant, Seen};
use crate::fault_coverage::FaultCoverage;
use crate::trace::hash;

pub(super) struct Watch {
    coverage: FaultCoverage,
    /// Hash of the event at each revision.
    log: BTreeMap<u64, u64>,
    /// The revision that each watcher must see next.
    next: BTreeMap<u64, u64>,
}

impl Watch {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, log: BTreeMap::new(), next: BTreeMap::new() }
    }
}

impl Invariant for Watch {
    fn name(&self) -> &'static str {
        "watch"
    }

    fn checks_named_holders(&self) -> bool {
        true
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for event in entry.events {
            self.log.insert(event.revision.0, hash(&codec::encode(event)));
        }
        Ok(())
    }

    fn watched(&mut self, watcher: u64, seen: &Seen<'_>) -> Result<(), String> {
        let next = self.next.entry(watcher).or_insert(1);
        match seen {
            Seen::Event(event) => {
                let revision = event.revision.0;
                if revision != *next {
                    return Err(format!("watcher {watcher} was shown {revision}, not {next}"));
                }
                if self.log.get(&revision) != Some(&hash(&codec::encode(*event))) {
                    return Err(format!("watcher {watcher} was shown another {revision}"));
                }
                *next += 1;
            }
            Seen::Gap(oldest) => {
                self.coverage.reach("a watcher told of a gap");
                if *oldest <= *next {
                    return Err(format!("watcher {watcher} was told of no gap: {oldest}"));
                }
                *next = *oldest;
            }
            Seen::End(newest) => {
                if *next <= *newest {
                    return Err(format!("watcher {watcher} never saw {next}, {newest} is over"));
                }
            }
        }
        Ok(())
    }
}
