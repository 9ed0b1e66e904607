//! Applies a script to the state machine and to the reference model, and compares them after every
//! command: outcomes, events, query results, the invariants and the flushed rows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::ControlFlow;

use oarlock_core::command::JobStart;
use oarlock_core::history::{HistoryPage, PastGrant};
use oarlock_core::ids::{AccountId, LeaseId, LockName, SessionId, Token};
use oarlock_core::machine::{ApplyResult, Machine};
use oarlock_core::query::history_search::{HistorySearch, TokenSearch};
use oarlock_core::query::listing::PageBuilder;
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::past_waits::WaitSearch;
use oarlock_core::query::{LeaseView, LockView};
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::Period;

use crate::coverage::Observer;
use crate::generator::{ACCOUNTS, FROZEN, HOLDERS, LOCKS, PERIOD_MS, PIPELINES, SESSIONS};
use crate::reference_model::{ReferenceModel, history_page};
use crate::script::{Script, Step};
use crate::script_syntax::parse;

/// Describes the first difference.
pub(crate) type Comparison = Result<(), String>;

/// Runs a script, and shows each step to the observer.
pub(crate) fn compare(script: &Script, mut observer: Option<&mut Observer>) -> Comparison {
    let mut pair = Pair {
        machine: Machine::with_limits(script.limits()),
        model: ReferenceModel::new(&script.limits()),
        stored_rows: BTreeMap::new(),
        locks: LOCKS.map(parse::name).into(),
        leases: BTreeSet::new(),
        tokens: BTreeSet::new(),
    };
    for step in &script.steps {
        let applied = pair.apply(step).map_err(|found| format!("after @{}\n{found}", step.line))?;
        if let Some(observer) = &mut observer {
            observer.observe(step, &applied, &pair.machine, pair.model.reached_rules());
        }
    }
    Ok(())
}

struct Pair {
    machine: Machine,
    model: ReferenceModel,
    /// What a state store would contain.
    stored_rows: BTreeMap<RowKey, Row>,
    locks: Vec<LockName>,
    /// The leases and tokens to look up. Each is dropped once neither side knows it.
    leases: BTreeSet<LeaseId>,
    tokens: BTreeSet<Token>,
}

impl Pair {
    fn apply(&mut self, step: &Step) -> Result<ApplyResult, String> {
        let entry = step.entry();
        let applied = self.machine.apply(&entry).expect("the level is known");
        let (outcome, events) =
            self.model.apply(entry.level, entry.wall_ms, step.at, &step.command);
        same("the outcome", &applied.outcomes[0], &outcome)?;
        same("the events", &applied.events, &events)?;
        self.machine.check().map_err(|violation| format!("broken invariant: {violation}"))?;

        let grants = self.model.all_grants();
        for name in &self.locks {
            self.compare_lock(name, &grants).map_err(|found| format!("lock {name}: {found}"))?;
        }
        self.compare_listings()?;
        self.compare_freezes(&grants)?;
        self.compare_tokens(&grants)?;
        self.compare_leases(step)?;
        self.compare_clients()?;
        self.compare_cluster()?;

        if step.flushes {
            self.flush()?;
        }
        Ok(applied)
    }

    fn compare_lock(&self, name: &LockName, grants: &[PastGrant]) -> Comparison {
        let Self { machine, model, .. } = self;
        let now = machine.now();
        same("the view", &machine.lock(name, 99, 99), &model.lock_view(name, 99))?;
        same("the short view", &machine.lock(name, 1, 1), &model.lock_view(name, 1))?;
        same("the queue", &machine.queue(name), &model.waiter_ids(name))?;
        same("the value", &machine.value(name), &model.value(name))?;
        same("the key", &machine.keys([name].into_iter(), now)[0], &model.key_view(name))?;
        same("the lock-delay", &machine.lock_delay_until(name), &model.lock_delay_until(name))?;
        same("the minimum hold", &machine.is_in_min_hold(name, now), &model.is_in_min_hold(name))?;
        same("the freezes", &machine.freezes_over(name), &model.freezes_over(name))?;
        self.compare_builds(name)?;
        self.compare_tick(name)?;

        for (before, limit) in [(None, 99), (Some(machine.token_ceiling()), 1)] {
            let expected = history_page(grants, name, before, limit);
            same("the history", &self.history(name, before, limit), &expected)?;
        }
        let mut search = WaitSearch::new(vec![NameRange::Lock(name.clone())], 0, usize::MAX);
        let waits = complete(|| machine.search_waits(&mut search, 1)).waits;
        same("the ended waits", &waits, &model.waits_of(name))
    }

    fn compare_builds(&self, name: &LockName) -> Comparison {
        let Self { machine, model, .. } = self;
        same("the newest build", &machine.newest_build(name), &model.newest_build(name))?;
        same("the waiting build", &machine.waiting_build(name), &model.waiting_build(name))?;

        let pipelines = PIPELINES.map(parse::pipeline);
        for pipeline in pipelines.iter().map(Some).chain([None]) {
            let found = (pipeline, machine.newest_build_of(name, pipeline));
            same("a granted build", &found, &(pipeline, model.newest_build_of(name, pipeline)))?;
            let found = (pipeline, machine.highest_build(name, pipeline));
            same("a highest build", &found, &(pipeline, model.highest_build(name, pipeline)))?;
        }
        Ok(())
    }

    /// Which period a run has used up shows only in the starts that it rejects.
    fn compare_tick(&self, name: &LockName) -> Comparison {
        let Self { machine, model, .. } = self;
        same("the tick", &machine.last_tick(name), &model.last_tick(name))?;

        let Some(run) = model.last_tick(name) else { return Ok(()) };
        let period = Period::new(PERIOD_MS).expect("the period is valid");
        for gap_ms in (0..=2 * PERIOD_MS).step_by(1_000) {
            let start = JobStart { period, wall_ms: run.started_wall_ms + gap_ms };
            let found = (start, machine.tick_is_new(name, start));
            same("a later start", &found, &(start, model.tick_is_new(name, start)))?;
        }
        Ok(())
    }

    fn history(&self, name: &LockName, before: Option<Token>, limit: usize) -> HistoryPage {
        let mut search = HistorySearch::new(name.clone(), before, limit);
        complete(|| self.machine.search_history(&mut search, 1))
    }

    fn compare_listings(&self) -> Comparison {
        let views = self.locks.iter().map(|name| self.model.lock_view(name, 10));
        let mut locks: Vec<LockView> = views.map(|view| LockView { value: None, ..view }).collect();
        locks.retain(|view| view.revision.is_some());
        locks.sort_by_key(|view| view.name.clone());
        let mut page = PageBuilder::new("", None, 9);
        same("the locks", &complete(|| self.machine.list_locks(&mut page, 1)).locks, &locks)?;

        let keys = locks.iter().map(|view| (view.name.clone(), self.model.key_view(&view.name)));
        let mut page = PageBuilder::new("", None, 9);
        same("the keys", &complete(|| self.machine.list_keys(&mut page, 1)).keys, &keys.collect())
    }

    fn compare_freezes(&self, grants: &[PastGrant]) -> Comparison {
        for covered in FROZEN {
            let name = parse::name(covered).of_freeze();
            let expected = history_page(grants, &name, None, 99);
            same("the history of a freeze", &self.history(&name, None, 99), &expected)?;
        }
        same("the freezes", &self.machine.freezes(""), &self.model.freezes())
    }

    fn compare_tokens(&mut self, grants: &[PastGrant]) -> Comparison {
        self.tokens.extend(grants.iter().map(|grant| grant.token));
        self.tokens.extend([Token(0), Token(self.machine.token_ceiling().0 + 1)]);
        for token in std::mem::take(&mut self.tokens) {
            let mut search = TokenSearch::new(token);
            let found = complete(|| self.machine.search_token(&mut search, 1));
            let expected = grants.iter().find(|grant| grant.token == token);
            same("the grant of a token", &found.as_ref(), &expected)?;

            let Some(grant) = found else { continue };
            self.tokens.insert(token);
            for name in [&grant.name, &self.locks[0]] {
                let holder = self.machine.fence(name, token).ok();
                same("the check of a token", &holder, &self.model.fence(name, token))?;
            }
        }
        Ok(())
    }

    fn compare_leases(&mut self, step: &Step) -> Comparison {
        self.leases.extend(self.model.lease_ids());
        self.leases.extend(&step.new_leases);
        for id in std::mem::take(&mut self.leases) {
            let view = self.machine.lease(id);
            same("a lease", &(id, &view), &(id, &self.model.lease_view(id)))?;
            same("the demand", &(id, self.machine.wanted(id)), &(id, self.model.wanted(id)))?;
            if view != LeaseView::Unknown {
                self.leases.insert(id);
            }
        }
        Ok(())
    }

    fn compare_clients(&self) -> Comparison {
        let Self { machine, model, .. } = self;
        for id in SESSIONS.map(SessionId) {
            same("a session", &machine.session(id), &model.session_view(id))?;
        }
        for id in HOLDERS.map(parse::holder_id) {
            same("a named holder", &machine.named_holder(&id), &model.holder_view(&id))?;
        }
        for id in ACCOUNTS.map(AccountId) {
            same("the usage of an account", &machine.account_usage(id), &model.account_usage(id))?;
        }
        Ok(())
    }

    fn compare_cluster(&self) -> Comparison {
        let Self { machine, model, .. } = self;
        for prefix in ["", "b"] {
            let records: Vec<_> = machine.cluster_records(prefix).collect();
            same("the system records", &records, &model.records(prefix).collect())?;
        }
        same("the totals", &machine.totals(), &model.totals())?;
        same("the next deadline", &machine.next_due(), &model.next_due())?;
        same("the pending work", &machine.has_pending(), &model.has_pending())
    }

    /// Stores the dirty rows, in two parts, and checks that the store then has the entire state.
    fn flush(&mut self) -> Comparison {
        let first_part = self.machine.take_some_changes(2);
        let has_more = self.machine.changed_row_count() > 0;
        let expected_len = if has_more { 2 } else { first_part.len().min(2) };
        same("the size of a partial flush", &first_part.len(), &expected_len)?;

        for (key, row) in first_part.into_iter().chain(self.machine.take_changes()) {
            if let Some(row) = row {
                self.stored_rows.insert(key, row);
                continue;
            }
            // Deleted locks and leases wait in a queue, which only the stored rows keep bounded.
            let was_stored = self.stored_rows.remove(&key).is_some();
            if !was_stored && matches!(key, RowKey::Lock(_) | RowKey::Lease(_)) {
                return Err(format!("a flush deletes {key:?}, which the store never had"));
            }
        }
        if !self.machine.rows().eq(self.stored_rows.clone()) {
            return Err("the flushed rows differ from the state".to_owned());
        }
        Ok(())
    }
}

fn same<T: PartialEq + Debug>(subject: &str, found: &T, expected: &T) -> Comparison {
    if found == expected {
        return Ok(());
    }
    Err(format!("mismatch in {subject}\nstate machine: {found:?}\nmodel:         {expected:?}"))
}

/// Runs an incremental query until it completes.
fn complete<T>(mut part: impl FnMut() -> ControlFlow<T>) -> T {
    loop {
        if let ControlFlow::Break(result) = part() {
            return result;
        }
    }
}
