//! Values: only a holder of a lock writes its value. A read shows the last written value, at least
//! as new as any acknowledged before the read was sent, with the token that wrote it.

use std::collections::{BTreeMap, BTreeSet};

use oarlock_core::event::EventKind;
use oarlock_core::ids::{LockName, Revision, Token};
use oarlock_core::outcome::ValueInfo;

use super::{ClientResponse, Entry, Invariant, Observation};
use crate::fault_coverage::FaultCoverage;

/// Writes to one lock in log order: the token that wrote at each revision, or `None` for a
/// deletion.
type Writes = BTreeMap<Revision, Option<Token>>;

pub(super) struct Values {
    coverage: FaultCoverage,
    held: BTreeSet<(LockName, Token)>,
    writes: BTreeMap<LockName, Writes>,
    /// The text that replies showed for each revision.
    texts: BTreeMap<Revision, String>,
    /// The latest revision of each lock's value in any response, by time.
    observed: BTreeMap<LockName, BTreeMap<u64, Revision>>,
    asked: BTreeSet<(LockName, String)>,
}

impl Values {
    pub(super) fn new(coverage: FaultCoverage) -> Self {
        Self {
            coverage,
            held: BTreeSet::new(),
            writes: BTreeMap::new(),
            texts: BTreeMap::new(),
            observed: BTreeMap::new(),
            asked: BTreeSet::new(),
        }
    }

    fn check(&mut self, name: &LockName, value: &ValueInfo) -> Result<(), String> {
        let text = value.value.as_str().to_owned();
        if !self.asked.contains(&(name.clone(), text.clone())) {
            return Err(format!("{name} carries {text}, which nobody wrote there"));
        }
        let wrote = self.writes.get(name).and_then(|writes| writes.get(&value.revision));
        if wrote != Some(&Some(value.token)) {
            return Err(format!("{name} carries {value:?}, the log has {wrote:?}"));
        }
        let first = self.texts.entry(value.revision).or_insert_with(|| text.clone());
        if *first != text {
            return Err(format!("{name} carried {first} and {text} at one revision"));
        }
        Ok(())
    }

    fn report(&mut self, name: &LockName, revision: Revision, at_ms: u64) {
        let observed = self.observed.entry(name.clone()).or_default();
        let newest = observed.last_key_value().map_or(revision, |(_, seen)| revision.max(*seen));
        observed.insert(at_ms, newest);
    }
}

impl Invariant for Values {
    fn name(&self) -> &'static str {
        "values"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        for event in entry.events {
            match &event.kind {
                EventKind::Granted { grant, .. } => {
                    self.held.insert((grant.name.clone(), grant.token));
                }
                EventKind::Ended { ended, .. } => {
                    if let Some(token) = ended.token {
                        self.held.remove(&(ended.name.clone(), token));
                    }
                }
                EventKind::ValueChanged { name, token } => {
                    let holds = |token: Token| self.held.contains(&(name.clone(), token));
                    if token.is_some_and(|token| !holds(token)) {
                        return Err(format!("{token:?} wrote to {name} without holding it"));
                    }
                    self.writes.entry(name.clone()).or_default().insert(event.revision, *token);
                }
                EventKind::Queued { .. }
                | EventKind::SessionOpened { .. }
                | EventKind::SessionEnded { .. }
                | EventKind::Reopened { .. }
                | EventKind::LeaseChanged { .. }
                | EventKind::Published(_) => {}
            }
        }
        Ok(())
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        match &response.what {
            Observation::Writes { name, text } => {
                self.asked.insert((name.clone(), text.clone()));
            }
            Observation::Written { name, value } => {
                self.coverage.reach("a value written");
                self.check(name, value)?;
                self.report(name, value.revision, response.responded_at);
            }
            Observation::Look(view) => {
                let observed = self.observed.get(&view.name);
                let known =
                    observed.and_then(|observed| observed.range(..response.sent_at).next_back());
                let known = known.map(|(_, revision)| *revision);
                // A read without a value is as new as the last deletion in the log.
                let shown = match &view.value {
                    Some(value) => {
                        self.coverage.reach("a value read");
                        Some(value.revision)
                    }
                    None => self.writes.get(&view.name).and_then(|writes| {
                        writes
                            .iter()
                            .rev()
                            .find(|(_, token)| token.is_none())
                            .map(|(revision, _)| *revision)
                    }),
                };
                if known.is_some_and(|known| shown.is_none_or(|shown| shown < known)) {
                    return Err(format!("{} shows {shown:?} after {known:?}", view.name));
                }
                if let Some(value) = &view.value {
                    self.check(&view.name, value)?;
                    self.report(&view.name, value.revision, response.responded_at);
                }
            }
            _ => {}
        }
        Ok(())
    }
}
