//! Compare-and-set counters: no update is lost, and a read reflects every write that was
//! acknowledged before it was sent (P6).

use std::collections::BTreeMap;

use oarlock_core::ids::{LockName, Token};
use oarlock_core::outcome::EndReason;

use super::{ClientResponse, Entry, Invariant, Observation};
use crate::fault_coverage::FaultCoverage;

/// Prefix of the counter keys, which are used for nothing else.
pub(crate) const KEYS: &str = "key/";

pub(super) fn is_key(name: &LockName) -> bool {
    name.as_str().starts_with(KEYS)
}

pub(super) struct Counts {
    coverage: FaultCoverage,
    /// Number of puts on each key since it was last free.
    puts: BTreeMap<LockName, u64>,
    /// The expected counter value at each put's token.
    at: BTreeMap<Token, u64>,
    /// The latest token of each key in any response, by time.
    observed: BTreeMap<LockName, BTreeMap<u64, Token>>,
}

impl Counts {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self { coverage, puts: BTreeMap::new(), at: BTreeMap::new(), observed: BTreeMap::new() }
    }
}

impl Invariant for Counts {
    fn name(&self) -> &'static str {
        "counts"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for ended in
            entry.ends().filter(|it| it.end_reason == EndReason::Released && is_key(&it.name))
        {
            self.puts.remove(&ended.name);
        }
        for grant in entry.grants().filter(|grant| is_key(&grant.name)) {
            let puts = self.puts.entry(grant.name.clone()).or_default();
            *puts += 1;
            self.at.insert(grant.token, *puts);
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        let Observation::Count { name, token, count } = &response.what else { return Ok(()) };
        self.coverage.reach("a key counted up");
        let known = self.at.get(token);
        if known != Some(count) {
            return Err(format!("{name} counts to {count} at {token:?}, the log has {known:?}"));
        }
        let observed = self.observed.entry(name.clone()).or_default();
        let before = observed.range(..response.sent_at).next_back().map(|(_, token)| *token);
        if before.is_some_and(|before| *token < before) {
            return Err(format!("{name} shows {token:?} after {before:?}"));
        }
        let newest = observed.last_key_value().map_or(*token, |(_, newest)| *token.max(newest));
        observed.insert(response.responded_at, newest);
        Ok(())
    }
}
