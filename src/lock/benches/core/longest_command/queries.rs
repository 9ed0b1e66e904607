//! Measures the longest call of every query, at the limits of the state.
//!
//! The tidy test `every_query_is_measured` fails unless this file names each public method of
//! [`Machine`] that takes `&self`. These are not measured, because a serving node never calls them
//! for a client: `check`, `rows`, `queue` and `latest_grant_wall_ms`.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::ops::ControlFlow;

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::{
    Account, Acquire, Claim, Claims, Command, JobStart, LeaseLifetime, Mode, Mutation, Operation,
    Precondition, RESULT_KEY, RecordPrecondition, Txn, TxnOp,
};
use oarlock_core::ids::{
    AccountId, HolderName, LeaseId, LockName, Metadata, Pipeline, RecordKey, RecordValue,
    RequestId, Revision, SessionId, Token,
};
use oarlock_core::limits::{
    ARCHIVED_BYTES_MAX, ARCHIVED_PER_LOCK_MAX, BUILDS_MAX, BUILDS_WAITING_MAX, DETAILED_LOCKS_MAX,
    HISTORY_BYTES_MAX, HISTORY_MAX, HOLDERS_MAX, LEASES_PER_SESSION_MAX, METADATA_BYTES_MAX,
    QUEUE_LENGTH_MAX, RECORDS_MAX, STEPS_PER_TRANSACT_MAX_AT_LEVEL_5,
};
use oarlock_core::machine::Machine;
use oarlock_core::named::{AsHolder, HolderId, LeaseKind};
use oarlock_core::outcome::{HOLDERS_SHOWN_MAX, Outcome};
use oarlock_core::query::history_search::{HistorySearch, TokenSearch};
use oarlock_core::query::listing::PageBuilder;
use oarlock_core::query::lock_summaries::SummarySearch;
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::overview::{OverviewParams, OverviewSearch, StateFilter};
use oarlock_core::query::past_waits::WaitSearch;
use oarlock_core::query::recent_grants::RecentSearch;
use oarlock_core::time::{LockDelay, Period, Wait};

use super::{Bench, HOUR_MS, day, lock, owner};
use crate::workload::lease_id;

/// The work limits of one call, as in `src/service/read/chunked.rs`.
const CLIENTS_PER_CHUNK: usize = 512;
const ITEMS_PER_CHUNK: usize = 4_096;
/// The most locks, holders or grants that a client can request in one page.
const PAGE_MAX: usize = 1_000;
/// The most locks that the service summarizes for one scrape.
const SUMMARIES_MAX: usize = 5_000;
/// The most keys that one Redis script reads.
const KEYS_READ_MAX: usize = 1_536;

/// The label of the ordinary commands that build the state for the queries.
const SETUP: &str = "acquire, to prepare a query";

/// Returns the metadata that is the slowest to read: as many entries as fit, and a failure last.
fn most_entries() -> Metadata {
    let letters = || ('!'..'o').map(String::from);
    let keys = letters().flat_map(|first| letters().map(move |second| format!("{first}{second}")));
    let mut entries: BTreeMap<String, String> =
        keys.take(METADATA_BYTES_MAX / 2 - 32).map(|key| (key, String::new())).collect();
    entries.insert(RESULT_KEY.into(), "failed".into());
    entries.try_into().expect("the metadata is valid")
}

/// Returns the metadata that is the slowest to search, because it has to be converted to lower case.
fn longest_text() -> Metadata {
    let text = "Ä".repeat(METADATA_BYTES_MAX / 2 - 8);
    Metadata::default().with("reason", &text).expect("the metadata is valid")
}

fn build(pipeline: usize) -> AcquireOptions {
    let pipeline = Pipeline::new(&pipeline.to_string()).ok();
    AcquireOptions { build: Some(1), pipeline, ..AcquireOptions::default() }
}

fn account(number: usize) -> Account {
    Account { id: AccountId(number as u128), leases_max: Some(u32::MAX), sessions_max: None }
}

/// Returns the largest transaction that releases locks.
fn releases(names: &[LockName]) -> Txn {
    let ops = names.iter().take(STEPS_PER_TRANSACT_MAX_AT_LEVEL_5).map(|name| TxnOp {
        name: name.clone(),
        precondition: Precondition::Anything,
        mutation: Mutation::Release,
    });
    Txn::new(ops.collect())
}

impl Bench {
    fn query<T>(&mut self, what: &'static str, query: impl FnOnce(&Machine) -> T) -> T {
        self.step(what, |machine| black_box(query(machine)))
    }

    /// Runs an incremental query to its end, and measures each call.
    fn search<S, T>(
        &mut self,
        what: &'static str,
        mut search: S,
        at_most: usize,
        step: fn(&Machine, &mut S, usize) -> ControlFlow<T>,
    ) -> T {
        loop {
            let progress = self.query(what, |machine| step(machine, &mut search, at_most));
            if let ControlFlow::Break(result) = progress {
                return result;
            }
        }
    }

    /// Builds a request that is willing to wait.
    fn request(&mut self, name: &str, mode: Mode, metadata: &Metadata) -> Acquire {
        let lease_id = lease_id(self.number());
        let claim = Claim { lease_id, name: lock(name), mode, lock_delay: LockDelay::NONE };
        Acquire {
            wait: Wait::new(HOUR_MS).expect("the wait is valid"),
            metadata: metadata.clone(),
            ..Acquire::new(Claims::One(claim), owner(), day())
        }
    }

    fn submit(&mut self, request: Acquire) -> LeaseId {
        let lease_id = request.claims()[0].lease_id;
        let outcome = self.apply(SETUP, request.into());
        assert!(matches!(outcome, Outcome::Granted(_) | Outcome::Queued(_)), "{outcome:?}");
        lease_id
    }

    fn end_grant(&mut self, name: &str, metadata: &Metadata, options: AcquireOptions) {
        let request = self.request(name, Mode::Exclusive, metadata);
        let lease_id = self.submit(request.with_options(options));
        self.apply("release, to prepare a query", Operation::Release { lease_id }.into());
    }

    /// Fills the archive and the ring of the history with the most grants, and then with the largest.
    /// This runs first, because the archive would keep the locks of the other cases.
    pub(super) fn query_history(&mut self) {
        let largest_in_ring = HISTORY_BYTES_MAX / METADATA_BYTES_MAX;
        let most = (Metadata::default(), ARCHIVED_BYTES_MAX / 320, HISTORY_MAX);
        let largest = (most_entries(), ARCHIVED_BYTES_MAX / METADATA_BYTES_MAX, largest_in_ring);
        for (metadata, archived, in_ring) in [most, largest] {
            // The later half of the ring belongs to one lock, and the rest of it to distinct ones.
            let once = (0..archived + in_ring / 2).map(|number| format!("past/{number}/{in_ring}"));
            let detailed = (0..DETAILED_LOCKS_MAX * ARCHIVED_PER_LOCK_MAX)
                .map(|number| format!("past/detailed/{}", number % DETAILED_LOCKS_MAX));
            let busy = std::iter::repeat_n("past/busy".to_owned(), in_ring / 2);
            for name in detailed.chain(once).chain(busy) {
                self.end_grant(&name, &metadata, AcquireOptions::default());
            }
            self.query_lock(&lock("past/busy"));
            self.query_prefix("past/");
            self.search(
                "query a token",
                TokenSearch::ended(Token(0)),
                ITEMS_PER_CHUNK,
                Machine::search_token,
            );
        }
    }

    /// Measures the queries beside the millions of ordinary locks, and at the limits of single locks.
    pub(super) fn query_crowds(&mut self) {
        self.query_prefix("deploy/");
        self.search(
            "query a token",
            TokenSearch::new(Token(0)),
            ITEMS_PER_CHUNK,
            Machine::search_token,
        );
        self.query_crowded_lock();
        self.query_shared_locks();
        self.query_builds();
        self.query_records_and_accounts();
        self.query("query the counters", |machine| {
            let times = (machine.now(), machine.next_due(), machine.next_eviction_at());
            let pending = (machine.has_pending(), machine.has_only_build_deadlines());
            let numbers = (machine.level(), machine.revision(), machine.token_ceiling());
            let counts = (machine.freeze_count(), machine.changed_row_count());
            (times, pending, numbers, counts, machine.totals(), machine.fills())
        });
    }

    /// Gives one lock the most holders and the most waiters. It is frozen, and every other waiter
    /// bypasses the freeze. The last waiters belong to one named holder.
    fn query_crowded_lock(&mut self) {
        let (name, texts) = ("crowded/lock", [most_entries(), longest_text()]);
        let mut holder = LeaseId(0);
        for number in 0..HOLDERS_MAX {
            let request = self.request(name, Mode::Shared, &texts[number % 2]);
            holder = self.submit(request);
        }

        let freeze = lease_id(self.freeze("freeze", name, Vec::new()));
        let holder_name = HolderName::new("pipeline").expect("the name is valid");
        let id = HolderId { identity: None, name: holder_name };
        for number in 0..QUEUE_LENGTH_MAX {
            let mut request = self.request(name, Mode::Exclusive, &texts[number % 2]);
            request.request_id = Some(RequestId(u128::MAX - number as u128));
            if number % 2 == 0 {
                request.extras_mut().options.bypass = Some(Box::new(FreezeBypass::Under(freeze)));
            }
            if number >= QUEUE_LENGTH_MAX - LEASES_PER_SESSION_MAX {
                let kind = LeaseKind::CommandScoped;
                request.extras_mut().holder =
                    Some(AsHolder { id: id.clone(), kind, only_if_held: false });
            }
            self.submit(request);
        }

        let name = lock(name);
        self.query_lock(&name);
        self.query_prefix("crowded/");
        // A transaction cannot name a lock twice, but each of its locks may be as crowded.
        self.query_keys(&vec![name.clone(); STEPS_PER_TRANSACT_MAX_AT_LEVEL_5]);
        for lease_id in [holder, lease_id(self.fresh)] {
            self.query("query a lease", |machine| {
                let limits = (machine.lease_limits(lease_id), machine.waits_until(lease_id));
                (machine.lease(lease_id), machine.wanted(lease_id), limits)
            });
            self.query("query a lease", |machine| machine.all_locks_of_lease(lease_id, |_| true));
        }
        self.query("query kept leases", |machine| machine.grants_kept_by(None, &name));
        self.query("query a named holder", |machine| machine.named_holder(&id));
        self.query("query the leases of a named holder", |machine| {
            (machine.holder_entries(&id).len(), machine.persistent_waiter(&id, &name))
        });
        self.query("query a request id", |machine| {
            let id = RequestId(u128::MAX);
            let states = (machine.is_duplicate_request(id), machine.is_live_request(id));
            let leases = (machine.lease_of_request(id), machine.waiting_of_request(id));
            (states, leases)
        });
    }

    /// Creates many locks, each with as many holders and waiters as a listing shows.
    fn query_shared_locks(&mut self) {
        let names: Vec<LockName> =
            (0..KEYS_READ_MAX).map(|number| lock(&format!("shared/{number}"))).collect();
        let metadata = most_entries();
        for mode in [Mode::Shared, Mode::Exclusive] {
            for name in names.iter().cycle().take(names.len() * HOLDERS_SHOWN_MAX) {
                let request = self.request(name.as_str(), mode, &metadata);
                self.submit(request);
            }
        }
        self.query_prefix("shared/");
        self.query_keys(&names);
    }

    /// Gives one lock the most pipelines and waiting builds, and many locks a failed build.
    fn query_builds(&mut self) {
        let (name, none) = ("builds/pipelines", Metadata::default());
        for pipeline in 0..BUILDS_MAX {
            self.end_grant(name, &none, build(pipeline));
        }
        for _ in 0..=BUILDS_WAITING_MAX {
            let request = self.request(name, Mode::Exclusive, &none);
            self.submit(request.with_options(build(0)));
        }
        self.query_lock(&lock(name));

        let metadata = most_entries();
        for number in 0..SUMMARIES_MAX {
            let request = self.request(&format!("builds/{number}"), Mode::Exclusive, &metadata);
            self.submit(request.with_options(build(0)));
        }
        self.query_prefix("builds/");
    }

    /// An account needs a record for its credential, so there are about as many of both.
    fn query_records_and_accounts(&mut self) {
        let key =
            |number: usize| RecordKey::new(&format!("auth/{number}")).expect("the key is valid");
        for number in 0..RECORDS_MAX {
            let (value, precondition) =
                (RecordValue::new(b"{}").ok(), RecordPrecondition::Anything);
            self.apply(
                "put a record",
                Operation::PutRecord { key: key(number), value, precondition }.into(),
            );

            let request = self.request("accounts", Mode::Shared, &Metadata::default());
            self.apply(
                SETUP,
                Command { account: Some(Box::new(account(number))), ..request.into() },
            );
        }
        self.query("query the records", |machine| {
            let changes =
                machine.records_changed_since(Revision(machine.record_revision().0 - 200));
            let all: Vec<_> = machine
                .cluster_records("auth/")
                .map(|(key, record)| (key.clone(), record.clone()))
                .collect();
            (machine.cluster_record(&key(0)).cloned(), changes.map(Iterator::count), all)
        });
        self.query("query the accounts", |machine| {
            (machine.account_ids().collect::<Vec<_>>(), machine.account_usage(AccountId(0)))
        });
    }

    /// Measures the queries about a prefix that has the most freezes.
    pub(super) fn query_freezes(&mut self, prefix: &str) {
        self.query("query all freezes", |machine| machine.freezes(""));
        let names: Vec<LockName> =
            (0..KEYS_READ_MAX).map(|number| lock(&format!("{prefix}{number}"))).collect();
        self.query_lock(&names[0]);
        self.query_keys(&names);
        self.query_prefix(prefix);
    }

    /// Measures the queries about an acquire for which the search for a deadlock reaches its limit.
    pub(super) fn query_decisions(&mut self, name: &str, session_id: SessionId) {
        let request = self.request(name, Mode::Exclusive, &Metadata::default());
        let request = Acquire { lifetime: LeaseLifetime::Session(session_id), ..request };
        self.query("query a dry run", |machine| machine.obstacles_to(&lock(name), &request));
        self.query("query a decision", |machine| machine.would_grant(&request).ok());
        self.query("query a decision", |machine| machine.is_grantable(&request));
        self.query("query a decision", |machine| machine.waiters_ahead(&request));
        self.query("query a duplicate", |machine| {
            (machine.knows(&request), machine.waiting_duplicate(&request))
        });
        self.query("query a session", |machine| machine.session(session_id));
        self.query("query a session", |machine| machine.account_of_empty_session(session_id));
        self.query("query a session", |machine| {
            machine.all_locks_of_session(session_id, |name| !name.as_str().is_empty())
        });
    }

    fn query_lock(&mut self, name: &LockName) {
        self.query("query a lock", |machine| {
            (machine.lock(name, PAGE_MAX, PAGE_MAX), machine.waiter_ids(name, PAGE_MAX))
        });
        self.query("query the properties of a lock", |machine| {
            let period = Period::new(HOUR_MS).expect("the period is valid");
            let tick = machine.tick_is_new(name, JobStart { period, wall_ms: 0 }).err();
            let stored = (machine.value(name).cloned(), machine.last_tick(name).cloned(), tick);
            let closed =
                (machine.lock_delay_until(name), machine.is_in_min_hold(name, machine.now()));
            let tokens = (machine.fence(name, Token(0)).err(), machine.tokens_of(name).next_back());
            let freezes = (machine.is_frozen(name, &build(0)), machine.freezes_over(name));
            (stored, closed, tokens, freezes, machine.is_reserved(name))
        });
        self.query("query the builds of a lock", |machine| {
            let options = build(0);
            let pipeline = options.pipeline.as_ref();
            let own =
                (machine.newest_build_of(name, pipeline), machine.highest_build(name, pipeline));
            let all = (machine.newest_build(name), machine.waiting_build(name));
            (own, all, machine.superseding_build(name, &options))
        });
        self.query("query the last loss", |machine| {
            machine.last_loss(name, ITEMS_PER_CHUNK).cloned()
        });
        let history = HistorySearch::new(name.clone(), None, PAGE_MAX);
        self.search(
            "query the history of a lock",
            history,
            ITEMS_PER_CHUNK,
            Machine::search_history,
        );
    }

    /// Measures the queries of the key-value protocols, and those of the leader's admission.
    fn query_keys(&mut self, names: &[LockName]) {
        let (txn, account, now) = (releases(names), account(0), self.now);
        self.query("query keys", |machine| machine.keys(names.iter(), now));
        self.query("query the keys of a transaction", |machine| {
            (machine.meets(&txn), machine.keys_of(&txn, now))
        });

        let operation = Operation::Transact(txn.clone());
        self.query("query the quotas of a transaction", |machine| {
            let held = txn.ops.iter().filter(|op| machine.is_held_by(account.id, &op.name)).count();
            let quota = machine.exceeded_quota(&operation, &account);
            let resource = machine.exceeded_resource(&operation, &account, 1);
            (held, quota, resource, machine.demand(&operation, account.id))
        });
    }

    fn query_prefix(&mut self, prefix: &str) {
        let page = PageBuilder::new(prefix, None, PAGE_MAX);
        self.search("query a page of locks", page, CLIENTS_PER_CHUNK, Machine::list_locks);
        let page = PageBuilder::new(prefix, None, PAGE_MAX);
        self.search("query a page of keys", page, CLIENTS_PER_CHUNK, Machine::list_keys);
        let recent = RecentSearch::new(NameRange::Prefix(prefix.into()), 0, 10_000, 8 << 20);
        self.search("query recent grants", recent, ITEMS_PER_CHUNK, Machine::search_recent);
        let waits = WaitSearch::new(vec![NameRange::Prefix(prefix.into())], 0, 1 << 20);
        self.search("query ended waits", waits, ITEMS_PER_CHUNK, Machine::search_waits);

        let summaries = SummarySearch::new(prefix.into(), SUMMARIES_MAX);
        self.search("query summaries", summaries, ITEMS_PER_CHUNK, Machine::search_summaries);

        let page = OverviewParams { skip: 100_000, limit: PAGE_MAX, ..OverviewParams::default() };
        let frozen = OverviewParams { state: Some(StateFilter::Frozen), skip: 0, ..page.clone() };
        let with_runs = OverviewParams { includes_runs: true, skip: 0, ..page.clone() };
        let words =
            OverviewParams { find: "äa äb äc äd äe äf äg äh".into(), ..with_runs.clone() };
        for params in [page, frozen, with_runs, words] {
            let search = OverviewSearch::new(vec![NameRange::Prefix(prefix.into())], params);
            self.search("query an overview", search, ITEMS_PER_CHUNK, Machine::search_overview);
        }
    }
}
