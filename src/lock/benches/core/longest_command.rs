//! Measures the longest single command or query in a state machine with millions of leases.
//!
//! All nodes apply the same commands and serve no client meanwhile, so this is how long one client
//! can stall the others. Each case is at or near the worst that the limits allow.
//!
//! A first run times every step, to find the longest ones. Times depend on the host, so a second run
//! counts the instructions of those steps, and only the counts have a limit.
//!
//! A query stalls one node in the same way, and is measured by [`queries`].

mod queries;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use oarlock_core::acquire_options::AcquireOptions;
use oarlock_core::command::{
    Acquire, Claim, Claims, Command, Entry, ForceTarget, LEVEL, LeaseLifetime, Mode, Mutation,
    NewTtl, OpenSession, Operation, Precondition, Put, Txn, TxnOp,
};
use oarlock_core::ids::{LockName, Metadata, Owner, Payload, Reason, RequestId, SessionId};
use oarlock_core::limits::{
    BUILDS_WAITING_MAX, EXCEPTIONS_MAX, FREEZES_MAX, HOLDERS_MAX, LEASES_PER_SESSION_MAX,
    LOCKS_PER_ACQUIRE_MAX, STEPS_PER_TRANSACT_MAX_AT_LEVEL_5,
};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, Ttl, Wait};
use rustix::time::{ClockId, clock_gettime};

use crate::callgrind::{self, Instrumented, measured_on_request};
use crate::workload::{acquire, lease_id, name, own_ttl, session_id};

/// The default and maximum number of leases in the state machine.
const LEASES: u64 = 10_000_000;
/// The limit for one command or query, which is 5 to 10 ms.
const INSTRUCTIONS_MAX: u64 = 25_000_000;
/// The instructions are counted for the longest steps of this many kinds.
const COUNTED_KINDS: usize = 24;
/// An interrupt can make a short step look like the longest, so several of each kind are counted.
const COUNTED_PER_KIND: usize = 3;
const HOUR_MS: u64 = 3_600_000;
/// The grace period of waiters, and the TTL of the sessions that must expire.
const SHORT_MS: u64 = 5_000;
/// The number of 64-lock requests that one release unblocks.
const GROUPS: u64 = 5_000;
/// The number of 64-lock requests that a freeze blocks.
const BLOCKED_REQUESTS: u64 = 500;
/// The number of deduplication entries, each of which is retained for a minute.
const DEDUP_ENTRIES: u64 = 200_000;
/// The number of sessions in a chain of waits. Together they have more leases than deadlock
/// detection may visit.
const WAITING_SESSIONS: u64 = 10;

struct Bench {
    machine: Machine,
    now: LeaseTime,
    /// The last lease number that was issued.
    fresh: u64,
    step_count: u64,
    /// The numbers of the steps whose instructions are counted.
    counted: BTreeSet<u64>,
    /// The longest steps of each kind, in descending order.
    longest: BTreeMap<&'static str, Vec<Step>>,
}

/// One command, or one call of a query.
#[derive(Clone, Copy)]
pub(crate) struct Step {
    cpu_time: Duration,
    /// Every run with the same number of leases has the same steps.
    number: u64,
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

fn lock(text: &str) -> LockName {
    LockName::new(text).expect("the name is valid")
}

fn owner() -> Owner {
    Owner::new("runner-7").expect("the owner is valid")
}

fn day() -> LeaseLifetime {
    LeaseLifetime::Ttl(Ttl::new(24 * HOUR_MS).expect("the TTL is valid"))
}

fn in_mode(mode: Mode, mut command: Command) -> Command {
    if let Operation::Acquire(acquire) = &mut command.operation
        && let Claims::One(claim) = &mut acquire.claims
    {
        claim.mode = mode;
    }
    command
}

fn force(name: &str) -> Command {
    Command::from(Operation::ForceRelease {
        name: lock(name),
        target: ForceTarget::All,
        reason: Reason::new("a bench").expect("the reason is valid"),
        lock_delay: Some(LockDelay::NONE),
    })
}

impl Bench {
    fn apply(&mut self, what: &'static str, command: Command) -> Outcome {
        let commands = vec![(self.now, command)];
        let entry = Entry { level: LEVEL, wall_ms: 1_700_000_000_000, commands };
        let applied = self.step(what, |machine| machine.apply(&entry)).expect("the level is known");
        // The state store flushes rows in separate batches, so this is not measured.
        if self.machine.changed_row_count() > 4_096 {
            std::hint::black_box(self.machine.take_changes());
        }
        applied.outcomes.into_iter().next().expect("the command has an outcome")
    }

    fn step<T>(&mut self, what: &'static str, step: impl FnOnce(&mut Machine) -> T) -> T {
        self.step_count += 1;
        if self.counted.contains(&self.step_count) {
            let (mut step, mut result) = (Some(step), None);
            measured_on_request(&mut || result = step.take().map(|step| step(&mut self.machine)));
            return result.expect("the step has run");
        }
        // Under valgrind, rustix crashes when it looks for the clock.
        if !self.counted.is_empty() {
            return step(&mut self.machine);
        }

        let began = cpu_time();
        let result = step(&mut self.machine);
        let timed = Step { cpu_time: cpu_time().saturating_sub(began), number: self.step_count };
        let longest = self.longest.entry(what).or_default();
        longest.insert(longest.partition_point(|other| other.cpu_time > timed.cpu_time), timed);
        longest.truncate(COUNTED_PER_KIND);
        result
    }

    /// Applies `Advance` until nothing is due, as the leader does.
    fn advance_while_due(&mut self, what: &'static str) {
        while self.machine.next_due().is_some_and(|due| due <= self.now) {
            self.now = LeaseTime(self.now.0 + 1);
            self.apply(what, Command::from(Operation::Advance));
        }
    }

    fn number(&mut self) -> u64 {
        self.fresh += 1;
        self.fresh
    }

    fn take(
        &mut self,
        what: &'static str,
        name: &str,
        wait_ms: u64,
        lifetime: LeaseLifetime,
    ) -> u64 {
        self.take_as(what, Mode::Exclusive, name, wait_ms, lifetime)
    }

    fn take_as(
        &mut self,
        what: &'static str,
        mode: Mode,
        name: &str,
        wait_ms: u64,
        lifetime: LeaseLifetime,
    ) -> u64 {
        let number = self.number();
        let outcome = self.apply(what, in_mode(mode, acquire(number, name, wait_ms, lifetime)));
        assert!(matches!(outcome, Outcome::Granted(_) | Outcome::Queued(_)), "{outcome:?}");
        number
    }

    fn open(&mut self, ttl_ms: u64) -> SessionId {
        let session_id = session_id(self.number());
        self.apply(
            "open a session",
            Command::from(OpenSession {
                session_id,
                owner: owner(),
                ttl: Ttl::new(ttl_ms).expect("the TTL is valid"),
                request_id: None,
                metadata: Metadata::default(),
            }),
        );
        session_id
    }

    fn release(&mut self, what: &'static str, number: u64) {
        let outcome =
            self.apply(what, Command::from(Operation::Release { lease_id: lease_id(number) }));
        assert!(matches!(outcome, Outcome::Released(_)), "{outcome:?}");
    }

    fn ordinary(&mut self, leases: u64) {
        for number in 0..leases {
            let outcome = self.apply("acquire", acquire(number, &name(number), 0, day()));
            assert!(matches!(outcome, Outcome::Granted(_)), "{outcome:?}");
        }
        for number in (0..leases).step_by(97) {
            self.apply("renew", Command::from(Operation::Renew { lease_id: lease_id(number) }));
        }
        for number in (0..leases).step_by(101) {
            self.release("release", number);
        }
    }

    fn one_lock_for_many(&mut self) {
        let holder = self.take("acquire", "shared", 0, day());
        for _ in 0..HOLDERS_MAX {
            self.take_as("join a queue", Mode::Shared, "shared", HOUR_MS, day());
        }
        self.release("release a lock for which 100,000 readers wait", holder);
        self.advance_while_due("let in readers");
        while let Outcome::ForceReleased(ended) =
            self.apply("force a lock from 100,000 readers", force("shared"))
        {
            if ended.is_empty() {
                break;
            }
        }
    }

    fn many_locks_for_many(&mut self) {
        let holder = self.take("acquire", "gate", 0, day());
        let names: Vec<LockName> = (1..LOCKS_PER_ACQUIRE_MAX)
            .map(|number| lock(&format!("gate-{number}")))
            .chain([lock("gate")])
            .collect();
        for _ in 0..GROUPS {
            let claims = names.iter().map(|name| Claim {
                lease_id: lease_id(self.number()),
                name: name.clone(),
                mode: Mode::Shared,
                lock_delay: LockDelay::NONE,
            });
            let claims = claims.collect();
            let outcome = self.apply(
                "wait for 64 locks",
                Command::from(Acquire {
                    claims: Claims::List(claims),
                    owner: owner(),
                    lifetime: day(),
                    wait: Wait::new(HOUR_MS).expect("the wait is valid"),
                    grace: Grace::new(SHORT_MS).expect("the grace is valid"),
                    request_id: None,
                    metadata: Metadata::default(),
                    extras: None,
                }),
            );
            assert!(matches!(outcome, Outcome::Queued(_)), "{outcome:?}");
        }
        while self.apply("detach all waiters", Command::from(Operation::DetachAll))
            == Outcome::DetachedSome
        {}
        self.release("release a lock for which 5,000 requests for 64 locks wait", holder);
        self.advance_while_due("let in requests for 64 locks");
        self.now = self.now.plus_ms(SHORT_MS);
        self.advance_while_due("end unclaimed grants");
    }

    fn sessions(&mut self) {
        for expires in [false, true] {
            let session = self.open(SHORT_MS);
            for number in 0..LEASES_PER_SESSION_MAX {
                // Scatter the names, because the locks of one client need not be adjacent.
                let name = format!("deploy/service-{}/{expires}", number * 9_973);
                self.take("acquire", &name, 0, LeaseLifetime::Session(session));
                self.take("join a queue", &name, HOUR_MS, day());
            }
            if expires {
                self.now = self.now.plus_ms(SHORT_MS);
                self.advance_while_due("expire a session of 1,000 locks");
            } else {
                let what = "close a session of 1,000 locks";
                self.apply(what, Command::from(Operation::CloseSession { session_id: session }));
                self.advance_while_due("let in waiters for 1,000 locks");
            }
        }
    }

    fn deadlock_search(&mut self) {
        let sessions: Vec<SessionId> = (0..=WAITING_SESSIONS).map(|_| self.open(HOUR_MS)).collect();
        for (index, session) in sessions.iter().enumerate() {
            self.take("acquire", &format!("circle-{index}"), 0, LeaseLifetime::Session(*session));
        }
        for (index, session) in sessions.iter().enumerate().skip(1) {
            for number in 1..LEASES_PER_SESSION_MAX - 1 {
                let name = format!("deploy/service-{}/{index}", number * 9_967);
                self.take("acquire", &name, 0, day());
                self.take("acquire in a session", &name, HOUR_MS, LeaseLifetime::Session(*session));
            }
            if index < sessions.len() - 1 {
                let name = format!("circle-{}", index + 1);
                self.take("acquire in a session", &name, HOUR_MS, LeaseLifetime::Session(*session));
            }
        }
        // The session's own lock has a waiter, so deadlock detection cannot be skipped.
        self.take("join a queue", "circle-0", HOUR_MS, day());
        self.query_decisions("circle-1", sessions[0]);
        let what = "search for a deadlock";
        self.take(what, "circle-1", HOUR_MS, LeaseLifetime::Session(sessions[0]));
    }

    /// Puts `keys` keys under a prefix in one transaction, each with a new payload.
    fn put(&mut self, what: &'static str, prefix: &str, keys: usize) {
        let puts = (0..keys).map(|key| {
            let number = self.number();
            let payload = Payload::new(&number.to_le_bytes()).expect("the payload is valid");
            let (lease_id, owner, ttl) = (lease_id(number), owner(), NewTtl::Never);
            let mutation = Mutation::Put(Put { lease_id, owner, payload, ttl });
            TxnOp {
                name: lock(&format!("{prefix}{key}")),
                precondition: Precondition::Anything,
                mutation,
            }
        });
        let puts = Txn::new(puts.collect());
        let outcome = self.apply(what, Command::from(puts));
        assert!(matches!(outcome, Outcome::Transacted(_)), "{outcome:?}");
    }

    fn transactions(&mut self) {
        let payload = Payload::new(&[7; 4 * 1024]).expect("the payload is valid");
        let step = |number: usize, mutation| TxnOp {
            name: lock(&format!("deploy/service-{}/key", number * 99_991)),
            precondition: Precondition::Anything,
            mutation,
        };
        for _ in 0..20 {
            let puts = (0..STEPS_PER_TRANSACT_MAX_AT_LEVEL_5).map(|number| {
                let lease_id = lease_id(self.number());
                let (owner, payload, ttl) = (owner(), payload.clone(), NewTtl::Never);
                step(number, Mutation::Put(Put { lease_id, owner, payload, ttl }))
            });
            let puts = Txn::new(puts.collect());
            self.apply("put 256 keys", Command::from(puts));
            let steps = (0..STEPS_PER_TRANSACT_MAX_AT_LEVEL_5)
                .map(|number| step(number, Mutation::Release));
            let deletes = Txn::new(steps.collect());
            self.apply("delete 256 keys", Command::from(deletes));
        }
    }

    /// Requests locks in one mode, with acquire options.
    fn take_with(
        &mut self,
        what: &'static str,
        names: &[LockName],
        (mode, wait_ms): (Mode, u64),
        options: AcquireOptions,
    ) -> (u64, Outcome) {
        let first = self.fresh + 1;
        let claims = names.iter().map(|name| Claim {
            lease_id: lease_id(self.number()),
            name: name.clone(),
            mode,
            lock_delay: LockDelay::NONE,
        });
        let request = Acquire {
            claims: Claims::List(claims.collect()),
            owner: owner(),
            lifetime: LeaseLifetime::Forever,
            wait: Wait::new(wait_ms).expect("the wait is valid"),
            grace: Grace::new(SHORT_MS).expect("the grace is valid"),
            request_id: None,
            metadata: Metadata::default(),
            extras: None,
        };
        (first, self.apply(what, Command::from(request.with_options(options))))
    }

    fn freeze(&mut self, what: &'static str, covered: &str, except: Vec<LockName>) -> u64 {
        let (options, names) =
            (AcquireOptions { except, ..AcquireOptions::default() }, [lock(covered).of_freeze()]);
        let (number, outcome) = self.take_with(what, &names, (Mode::Shared, 0), options);
        assert!(matches!(outcome, Outcome::Granted(_)), "{outcome:?}");
        number
    }

    /// Creates the maximum number of freezes, each with the maximum number of exceptions to check.
    fn freezes(&mut self) {
        let one = self.take("acquire", "cold/web", 0, day());
        let mut names: Vec<LockName> =
            (1..LOCKS_PER_ACQUIRE_MAX).map(|number| lock(&format!("warm/{number}"))).collect();
        names.push(lock("cold/web"));
        for _ in 0..BLOCKED_REQUESTS {
            let wait = (Mode::Exclusive, HOUR_MS);
            self.take_with("wait for 64 locks", &names, wait, AcquireOptions::default());
        }
        let half = STEPS_PER_TRANSACT_MAX_AT_LEVEL_5 / 2;
        self.put("put 128 keys", "cold/keys/", half);
        let except = |number: usize| {
            let others = 1..EXCEPTIONS_MAX;
            let others = others.map(|other| lock(&format!("cold/service-{number}/{other}")));
            others.chain([lock("cold/open/")]).collect::<Vec<LockName>>()
        };
        let mut freezes =
            vec![self.freeze("freeze what requests for 64 locks wait for", "cold/", except(0))];
        for number in 1..FREEZES_MAX {
            freezes.push(self.freeze("freeze", "cold/", except(number)));
        }
        for number in 0..1_000 {
            let name = format!("cold/open/{number}");
            self.take("acquire what 1,000 freezes leave out", &name, 0, day());
            let command = acquire(self.number(), &format!("cold/{number}"), 0, day());
            let outcome = self.apply("be refused by 1,000 freezes", command);
            assert!(matches!(outcome, Outcome::Rejected(Rejection::Frozen(_))), "{outcome:?}");
            self.take(
                "acquire behind requests for 64 locks",
                &format!("warm/{}", number % 64),
                HOUR_MS,
                day(),
            );
        }
        self.put("put 256 keys under 1,000 freezes, and hold 128", "cold/keys/", 2 * half);
        self.query_freezes("cold/");
        self.release("release a frozen lock for which 500 requests wait", one);
        for freeze in freezes {
            self.release("lift a freeze", freeze);
        }
        self.advance_while_due("go on after a freeze");
    }

    fn builds(&mut self) {
        let names = [lock("built")];
        let holder = self.take("acquire", "built", 0, day());
        let with = |build| AcquireOptions { build: Some(build), ..AcquireOptions::default() };
        for _ in 0..BUILDS_WAITING_MAX {
            self.take_with("wait with a build", &names, (Mode::Exclusive, HOUR_MS), with(1));
        }
        let what = "take the place of 256 builds";
        self.take_with(what, &names, (Mode::Exclusive, HOUR_MS), with(2));
        self.release("release", holder);
    }

    /// Expires many leases together, and a minute later their deduplication entries.
    fn expiries(&mut self) {
        for _ in 0..DEDUP_ENTRIES {
            let number = self.number();
            let mut command = acquire(number, &format!("once-{number}"), 0, own_ttl());
            if let Operation::Acquire(acquire) = &mut command.operation
                && let Claims::One(claim) = &mut acquire.claims
            {
                acquire.request_id = Some(RequestId(u128::from(number)));
                claim.lock_delay = LockDelay::new(1_000).expect("the delay is valid");
            }
            self.apply("acquire with a request id", command);
            if number.is_multiple_of(2) {
                self.release("release with a request id", number);
            }
        }
        self.now = self.now.plus_ms(61_000);
        self.advance_while_due("expire leases");
        self.now = self.now.plus_ms(61_000);
        while self.machine.next_eviction_at().is_some_and(|at| at <= self.now) {
            self.apply("forget answers", Command::from(Operation::Advance));
        }
    }
}

/// Runs all cases, and returns the longest steps of each kind.
pub(crate) fn run(leases: u64, counted: BTreeSet<u64>) -> Vec<(&'static str, Vec<Step>)> {
    let (machine, now, longest) = (Machine::new(), LeaseTime(1_000_000), BTreeMap::new());
    let mut bench = Bench { machine, now, fresh: LEASES, step_count: 0, counted, longest };
    bench.query_history();
    // Leave capacity for the several hundred thousand leases that the cases create.
    bench.ordinary(leases - leases / 10);
    bench.expiries();
    bench.transactions();
    bench.one_lock_for_many();
    bench.many_locks_for_many();
    bench.deadlock_search();
    bench.sessions();
    bench.freezes();
    bench.builds();
    bench.query_crowds();
    bench.longest.into_iter().collect()
}

/// Prints the longest commands and queries, and fails if one exceeds [`INSTRUCTIONS_MAX`].
pub(crate) fn report(leases: Option<u64>) -> ExitCode {
    let leases = leases.unwrap_or(LEASES).min(LEASES);
    let mut kinds = run(leases, BTreeSet::new());
    kinds.sort_unstable_by_key(|(_, longest)| Reverse(longest[0].cpu_time));
    let mut steps = Vec::new();
    for (what, longest) in kinds.into_iter().take(COUNTED_KINDS) {
        steps.extend(longest.into_iter().map(|step| (what, step)));
    }
    // The counts arrive in the order of the steps.
    steps.sort_unstable_by_key(|(_, step)| step.number);

    let mut arguments = vec!["--count-steps".to_owned(), leases.to_string()];
    arguments.extend(steps.iter().map(|(_, step)| step.number.to_string()));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let counts = match callgrind::count(Instrumented::OnRequest, &arguments, steps.len()) {
        Ok(counts) => counts,
        Err(reason) => {
            eprintln!("{reason}");
            return ExitCode::from(2);
        }
    };

    let mut rows: Vec<_> = counts.into_iter().zip(steps).collect();
    rows.sort_unstable_by_key(|(count, _)| Reverse(*count));
    let mut listed = BTreeSet::new();
    rows.retain(|(_, (what, _))| listed.insert(*what));
    println!("longest commands and queries beside {leases} leases");
    for (count, (what, step)) in &rows {
        let time_ms = step.cpu_time.as_secs_f64() * 1_000.0;
        let mark = if *count > INSTRUCTIONS_MAX { "  TOO LONG" } else { "" };
        println!("{what:<64} {count:>11} instructions {time_ms:>8.3} ms{mark}");
    }
    ExitCode::from(u8::from(rows.iter().any(|(count, _)| *count > INSTRUCTIONS_MAX)))
}
