//! Ticks: two starts of one tick never both run while the first is still retained, and a start is
//! skipped only because of a run of the same or a later tick.

use std::collections::BTreeMap;

use oarlock_core::ids::Token;
use oarlock_core::time::LeaseTime;

use super::{ClientResponse, Entry, Invariant, Observation, noted};
use crate::fault_coverage::FaultCoverage;

/// The period of the simulated schedule.
pub(crate) const PERIOD_MS: u64 = 2_000;
/// The metadata key under which a start stores the number of its tick.
pub(crate) const TICK_KEY: &str = "tick";

pub(super) struct Ticks {
    coverage: FaultCoverage,
    /// The tick of each run, and the time of its grant.
    runs: BTreeMap<Token, (u64, LeaseTime)>,
}

impl Ticks {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, runs: BTreeMap::new() }
    }
}

impl Invariant for Ticks {
    fn name(&self) -> &'static str {
        "ticks"
    }

    fn checks_named_holders(&self) -> bool {
        true
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for grant in entry.grants() {
            let Some(tick) = noted(grant, TICK_KEY).and_then(|text| text.parse().ok()) else {
                continue;
            };
            if let Some((_, (last, at))) = self.runs.last_key_value()
                && *last >= tick
                && grant.granted_at < at.plus_ms(PERIOD_MS)
            {
                return Err(format!("tick {tick} runs after tick {last}: {grant:?}"));
            }
            self.runs.insert(grant.token, (tick, grant.granted_at));
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        let Observation::TickTaken { tick, token } = &response.what else { return Ok(()) };
        self.coverage.reach("a start skipped because its tick had run");
        match self.runs.get(token) {
            Some((ran, _)) if ran >= tick => Ok(()),
            run => Err(format!("tick {tick} was skipped for {run:?}")),
        }
    }
}
