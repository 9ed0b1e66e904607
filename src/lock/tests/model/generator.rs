//! Generates random scripts that mix all commands, options and feature levels.
//!
//! A script uses few locks, holders and accounts, so that its commands often conflict. The
//! generator applies each command to a state machine of its own, so that later commands can refer
//! to leases that exist.
//!
//! If all scripts used the same probabilities, a rare combination would stay rare in each of them.
//! Each seed therefore *emphasizes* a few commands and options, and chooses its own limits, pace
//! and feature levels. All other commands and options still occur in its script.

use std::ops::RangeInclusive;

use oarlock_core::command::{KEPT_KEY, LEVEL, Mode};
use oarlock_core::ids::{LeaseId, LockName, SessionId};
use oarlock_core::machine::Machine;
use oarlock_core::outcome::Grant;
use oarlock_core::query::{KeyView, LeaseView, SessionView};
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

use crate::script::{Script, Step};
use crate::script_syntax::parse;

pub(crate) const LOCKS: [&str; 4] = ["a", "b/c", "b", "d"];
/// The names and prefixes that freezes cover.
pub(crate) const FROZEN: [&str; 4] = ["a", "/", "b/", "b"];
/// The first two have the same name under different identities.
pub(crate) const HOLDERS: [&str; 3] = ["ann", "7/ann", "bob"];
pub(crate) const ACCOUNTS: [u128; 2] = [1, 2];
pub(crate) const SESSIONS: [u128; 4] = [1, 2, 3, 4];
pub(crate) const PIPELINES: [&str; 2] = ["main", "next"];
/// The period of most scheduled jobs.
pub(crate) const PERIOD_MS: u64 = 10_000;

const STEPS: usize = 150;

/// Stands for a new lease id in a command. A retry may have other lease ids than the original.
const NEW_ID: &str = "#";

type MakeCommand = fn(&mut Generator) -> String;

/// The name, the usual weight and the generator of each kind of command.
const COMMANDS: &[(&str, u64, MakeCommand)] = &[
    ("acquire", 8, Generator::single_acquire),
    ("many", 4, Generator::acquire_without_options),
    ("as", 7, |generator| generator.anonymous_request("as")),
    ("with", 4, |generator| generator.anonymous_request("with")),
    ("persist", 11, Generator::persistent_request),
    ("inside", 7, Generator::explicit_command),
    ("inherit", 5, Generator::inherited_command),
    ("join", 4, Generator::join),
    ("once", 3, Generator::job_start),
    ("freeze", 3, Generator::freeze),
    ("release", 12, |generator| format!("release {}", generator.lease())),
    ("fail", 6, Generator::failure_report),
    ("release-kept", 3, Generator::release_kept),
    ("keep-on-loss", 3, |generator| format!("keep-on-loss {}", generator.working_lease())),
    ("start-tokens", 1, |_| "start-tokens".to_owned()),
    ("renew", 4, |generator| format!("renew {}", generator.lease())),
    ("attach", 4, |generator| format!("attach {}", generator.lease())),
    ("detach", 3, Generator::detach),
    ("advance", 5, |_| "advance".to_owned()),
    ("force", 4, Generator::force_release),
    ("hand-over", 4, Generator::hand_over),
    ("edit", 3, Generator::edit),
    ("by name", 5, Generator::operation_by_name),
    ("session", 4, Generator::session_command),
    ("transact", 6, Generator::transaction),
    ("value", 2, Generator::value_command),
    ("record", 1, Generator::record_write),
];

/// The options that a seed can emphasize, besides the commands.
#[rustfmt::skip]
const OPTIONS: &[&str] = &[
    "multi", "pool", "mode", "delay", "min", "max", "build", "priority", "bypass", "take-over",
    "held", "background", "account", "request", "retry", "bind", "metadata", "pipeline", "keep",
    "large",
];

/// Commands and options that interact, each set with the levels at which a seed may emphasize it.
const THEMES: &[(RangeInclusive<u16>, &[&str])] = &[
    (1..=4, &["force", "delay"]),
    (1..=LEVEL, &["session", "many", "multi"]),
    (3..=4, &["transact", "account"]),
    (5..=5, &["as", "build"]),
    (5..=5, &["as", "build", "priority"]),
    (5..=LEVEL, &["as", "build", "bypass", "freeze"]),
    (5..=LEVEL, &["transact", "freeze"]),
    (6..=LEVEL, &["persist", "inside", "inherit", "multi", "freeze"]),
    (6..=LEVEL, &["persist", "inside", "inherit", "pool"]),
    (6..=LEVEL, &["persist", "inside", "held", "delay"]),
    (6..=LEVEL, &["transact", "bind", "by name", "force"]),
    (6..=LEVEL, &["hand-over", "account", "session"]),
    (7..=LEVEL, &["once", "multi", "release", "fail"]),
    (7..=LEVEL, &["persist", "inside", "join", "account"]),
    (7..=LEVEL, &["persist", "inside", "many", "detach", "release"]),
    (8..=LEVEL, &["persist", "join", "fail", "keep", "min", "max"]),
    (8..=LEVEL, &["inside", "join", "fail", "keep", "release-kept", "mode"]),
    (8..=LEVEL, &["inside", "join", "fail", "keep", "held", "delay", "transact", "bind"]),
    (8..=LEVEL, &["as", "build", "pipeline", "session"]),
    (8..=LEVEL, &["as", "build", "pipeline", "priority"]),
    (8..=LEVEL, &["acquire", "build", "pipeline"]),
    (8..=LEVEL, &["persist", "join", "build", "pipeline"]),
    (8..=LEVEL, &["acquire", "release", "large"]),
    (10..=LEVEL, &["inside", "keep-on-loss", "by name", "hand-over", "keep"]),
];

/// Each limit, with a value that scripts reach often. The others keep their production values.
const TIGHT_LIMITS: &[(&str, u64)] = &[
    ("queue_length_max", 2),
    ("holders_max", 2),
    ("leases_max", 6),
    ("sessions_max", 2),
    ("leases_per_session_max", 3),
    ("values_max", 1),
    ("payloads_bytes_max", 4),
    ("records_max", 2),
    ("expiries_per_advance_max", 3),
    ("expiries_per_command_max", 2),
    ("grants_per_advance_max", 2),
    ("grants_per_command_max", 1),
    ("ends_per_grant", 2),
    ("freezes_max", 2),
    ("builds_waiting_max", 2),
    ("builds_max", 1),
    ("build_kept_ms", 6_000),
    ("thawed_per_advance_max", 2),
    ("forced_per_command_max", 1),
    ("detached_per_command_max", 2),
    ("answers_max", 5),
    ("answers_max_below_level_7", 4),
    ("chunks_forgotten_per_advance_max", 1),
    ("token_max", 25),
    ("history_bytes_max", 600),
];

/// Limits that every script has. They keep the state small, because each step compares all of it.
const SHORT_RETENTION: &str = "history_max=5 detailed_locks_max=2 recent_ends_max=6 answers_per_chunk=2 answer_kept_ms=8000 \
     waits_per_lock_max=3 waits_bytes_max=3000";

pub(crate) fn generate(seed: u64) -> Script {
    let mut generator = Generator::new(seed);

    // Half of the scripts start at an older level, and most of those are upgraded on the way.
    let mut level = match generator.below(12) {
        0 | 1 => generator.pick(&[1, 2, 3, 4, 5, 5]),
        2 | 3 => 6,
        4 | 5 => 7,
        6 => generator.pick(&[8, 8, 9]),
        _ => LEVEL,
    };
    generator.choose_emphasis(level);
    let limits_line = generator.limits_line();
    let limits = parse::limits(&limits_line);
    generator.machine = Machine::with_limits(limits);
    generator.queue_length_max = limits.queue_length_max;

    let mut steps = Vec::new();
    for _ in 0..STEPS {
        let upgrades = level < LEVEL && generator.one_in(150);
        if upgrades {
            level = generator.pick(&[level + 1, LEVEL]);
        }
        let mut step = generator.step(level);
        step.begins_entry |= upgrades;
        steps.push(step);
    }
    Script { limits_line, steps }
}

struct Generator {
    random: TestRng,
    machine: Machine,
    queue_length_max: usize,
    level: u16,
    emphasized: Vec<&'static str>,
    locks: &'static [&'static str],
    holders: &'static [&'static str],
    now_us: u64,
    /// Timestamps are multiples of this. A coarse clock makes deadlines coincide.
    resolution_us: u64,
    pause_ms_max: u64,
    leases_issued: u128,
    requests_issued: u128,
    live_leases: Vec<LeaseId>,
    /// The commands so far, each with the ids that replaced its [`NEW_ID`]s.
    sent: Vec<(String, Vec<LeaseId>)>,
}

impl Generator {
    fn new(seed: u64) -> Self {
        let mut generator = Self {
            random: TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4)),
            machine: Machine::new(),
            queue_length_max: 0,
            level: LEVEL,
            emphasized: Vec::new(),
            locks: &LOCKS,
            holders: &HOLDERS,
            now_us: 1_000_000,
            resolution_us: 1,
            pause_ms_max: 0,
            leases_issued: 0,
            requests_issued: 0,
            live_leases: Vec::new(),
            sent: Vec::new(),
        };

        generator.locks = &LOCKS[..generator.pick(&[1, 2, 2, 3, 3, 4])];
        generator.holders = &HOLDERS[..generator.pick(&[1, 2, 2, 3])];
        generator.resolution_us = generator.pick(&[1, 500_000]);
        generator.pause_ms_max = generator.pick(&[100, 400, 1_000]);
        generator
    }

    fn choose_emphasis(&mut self, level: u16) {
        let themes: Vec<_> = THEMES.iter().filter(|(levels, _)| levels.contains(&level)).collect();
        let (_, theme) = self.pick(&themes);
        self.emphasized.extend(*theme);

        for _ in 0..2 {
            let (command, ..) = self.pick(COMMANDS);
            let option = self.pick(OPTIONS);
            self.emphasized.extend([command, option]);
        }
    }

    fn limits_line(&mut self) -> String {
        let tight_one_in = self.pick(&[1, 3, 3, 8, 8, 8, 30]);
        // It takes four large grants to exceed the bytes that the archive has for one lock.
        let (grants, bytes) =
            if self.emphasized.contains(&"large") { (6, 20_000) } else { (2, 1_200) };
        let archive = format!("archived_per_lock_max={grants} archived_bytes_max={bytes}");
        let mut words = vec![format!("limits {SHORT_RETENTION} {archive}")];
        for (name, value) in TIGHT_LIMITS {
            if self.one_in(tight_one_in) {
                words.push(format!("{name}={value}"));
            }
        }
        words.join(" ")
    }

    fn below(&mut self, end: u64) -> u64 {
        self.random.next_u64() % end
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("the number fits")
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// Decides whether to use an option: one time in `count`, or more often if it is emphasized.
    fn uses(&mut self, option: &str, count: u64) -> bool {
        self.one_in(count) || (self.emphasized.contains(&option) && self.one_in(2))
    }

    /// Returns one of `words` if the command [uses](Self::uses) the option, or else nothing.
    fn option<'a>(&mut self, option: &str, count: u64, words: &[&'a str]) -> &'a str {
        if self.uses(option, count) { self.pick(words) } else { "" }
    }

    /// Generates a command that the level supports, and applies it.
    fn step(&mut self, level: u16) -> Step {
        self.level = level;
        let now_us = self.advance_clock();
        loop {
            let (template, new_leases) = self.next_command();
            let mut line = format!("{}.{:03} {template}", now_us / 1_000, now_us % 1_000);
            for id in &new_leases {
                line = line.replacen(NEW_ID, &{ id.0 }.to_string(), 1);
            }
            let line = line.split_whitespace().collect::<Vec<&str>>().join(" ");
            let (at, command) = parse::command(&line);
            if command.level() > level {
                continue;
            }

            let begins_entry = self.one_in(2);
            let flushes = self.one_in(2);
            let step = Step { level, line, at, command, new_leases, begins_entry, flushes };
            if self.overfills_queue(&step) {
                continue;
            }

            self.sent.push((template, step.new_leases.clone()));
            self.apply(&step);
            return step;
        }
    }

    /// Below level 7, a request for several locks enters even the full queue of a lock that is
    /// available to it. That behaviour is released, but breaks an invariant.
    fn overfills_queue(&self, step: &Step) -> bool {
        if step.level >= 7 || step.new_leases.len() < 2 {
            return false;
        }
        let mut machine = self.machine.clone();
        machine.apply(&step.entry()).expect("the level is known");
        LOCKS.iter().any(|lock| machine.queue(&parse::name(lock)).len() > self.queue_length_max)
    }

    fn advance_clock(&mut self) -> u64 {
        self.now_us = match self.below(400) {
            0 => self.now_us + self.pick(&[1_000_000_000, 4_000_000_000]),
            1..20 => self.now_us.saturating_sub(self.below(50_000)),
            20..50 => self.now_us + self.below(4_000_000),
            _ => self.now_us + self.below(self.pause_ms_max * 1_000),
        };
        self.now_us - self.now_us % self.resolution_us
    }

    fn apply(&mut self, step: &Step) {
        self.machine.apply(&step.entry()).expect("the level is known");
        self.live_leases.extend(&step.new_leases);
        self.live_leases.sort_unstable();
        self.live_leases.dedup();
        self.live_leases.retain(|id| {
            matches!(self.machine.lease(*id), LeaseView::Held(_) | LeaseView::Waiting { .. })
        });
    }

    /// Returns a new command, an exact copy of a recent one, or a recent one with new lease ids.
    fn next_command(&mut self) -> (String, Vec<LeaseId>) {
        let template = if !self.sent.is_empty() && self.uses("retry", 10) && !self.one_in(4) {
            let back = self.index(self.sent.len().min(12));
            let (template, ids) = self.sent[self.sent.len() - 1 - back].clone();
            if self.one_in(2) {
                return (template, ids);
            }
            template
        } else {
            self.new_command()
        };
        let ids = template.matches(NEW_ID).map(|_| self.new_lease_id()).collect();
        (template, ids)
    }

    /// Now and then, returns a command for a state that is too brief to meet it by chance.
    fn follow_up(&mut self) -> Option<String> {
        if self.emphasized.contains(&"once") && self.one_in(5) {
            return Some(self.job_start());
        }

        let (holder, grant) = self.named_grant(is_kept)?;
        match self.below(8) {
            0..3 => Some(self.join_grant(holder, &grant)),
            3 => Some(self.failure_report()),
            4 => Some(self.release_kept()),
            _ => None,
        }
    }

    fn new_command(&mut self) -> String {
        if let Some(command) = self.follow_up() {
            return command;
        }

        let mut weighted: Vec<MakeCommand> = Vec::new();
        for &(name, weight, make) in COMMANDS {
            let factor = if self.emphasized.contains(&name) { 4 } else { 1 };
            weighted.extend((0..weight * factor).map(|_| make));
        }
        self.pick(&weighted)(self)
    }

    /// Now and then, returns the previous id again, which the state machine must reject.
    fn new_lease_id(&mut self) -> LeaseId {
        self.leases_issued += u128::from(!self.one_in(100));
        LeaseId(scatter(self.leases_issued))
    }

    /// Returns the id of a lease that is usually live. It may have ended, or be a placeholder.
    fn lease(&mut self) -> u128 {
        if !self.live_leases.is_empty() && !self.one_in(6) {
            let index = self.index(self.live_leases.len());
            return self.live_leases[index].0;
        }
        let recent = scatter(self.leases_issued.saturating_sub(self.below(12).into()));
        if self.one_in(8) { !recent } else { recent }
    }

    /// Returns a held lease that suits, with its lock. Falls back to any lease and any lock.
    fn held_lease(&mut self, suits: impl Fn(&str) -> bool) -> (u128, String) {
        let mut suitable = Vec::new();
        for id in &self.live_leases {
            if let LeaseView::Held(grant) = self.machine.lease(*id) {
                suitable.push((id.0, grant.name.as_str().replace('\u{1}', "freeze:")));
            }
        }
        suitable.retain(|(_, name)| suits(name));

        if suitable.is_empty() || self.one_in(8) {
            return (self.lease(), self.lock().to_owned());
        }
        suitable.swap_remove(self.index(suitable.len()))
    }

    /// Returns any lock. A closed one is more likely, because a lock is closed only briefly.
    fn lock(&mut self) -> &'static str {
        if self.one_in(3) { self.lock_where(is_closed) } else { self.pick(self.locks) }
    }

    /// Returns a lock that suits, or else any lock.
    fn lock_where(&mut self, suits: fn(&Machine, &LockName) -> bool) -> &'static str {
        let mut locks = LOCKS.to_vec();
        locks.retain(|lock| suits(&self.machine, &parse::name(lock)));
        if locks.is_empty() { self.pick(self.locks) } else { self.pick(&locks) }
    }

    fn holder(&mut self) -> &'static str {
        self.pick(self.holders)
    }

    /// Returns a named holder that usually exists.
    fn existing_holder(&mut self) -> &'static str {
        let mut holders = HOLDERS.to_vec();
        holders.retain(|holder| self.machine.named_holder(&parse::holder_id(holder)).is_some());
        if holders.is_empty() || self.one_in(8) { self.holder() } else { self.pick(&holders) }
    }

    /// Returns a named holder and one of its grants, on a lock that suits.
    fn named_grant(
        &mut self,
        suits: fn(&Machine, &LockName) -> bool,
    ) -> Option<(&'static str, Grant)> {
        let mut grants = Vec::new();
        for holder in HOLDERS {
            let Some(view) = self.machine.named_holder(&parse::holder_id(holder)) else { continue };
            grants.extend(view.leases.into_iter().map(|lease| (holder, lease.grant)));
        }
        grants.retain(|(_, grant)| suits(&self.machine, &grant.name));
        if grants.is_empty() { None } else { Some(grants.swap_remove(self.index(grants.len()))) }
    }

    /// Returns a token of the lock's holders, its last token, or any recent one.
    fn token_of(&mut self, lock: &str) -> u64 {
        let view = self.machine.lock(&parse::name(lock), 9, 0);
        let mut tokens: Vec<u64> = view.holders.iter().map(|holder| holder.token.0).collect();
        tokens.extend(view.last_token.map(|token| token.0));
        tokens.push(view.token_ceiling.0.saturating_sub(self.below(3)));
        self.pick(&tokens)
    }

    /// Returns a session that is usually open.
    fn session(&mut self) -> u128 {
        let is_open =
            |id: &u128| matches!(self.machine.session(SessionId(*id)), SessionView::Open(_));
        let open: Vec<u128> = SESSIONS.into_iter().filter(is_open).collect();
        if open.is_empty() || self.one_in(10) { self.pick(&SESSIONS) } else { self.pick(&open) }
    }

    fn lifetime(&mut self) -> String {
        let has_sessions = self.machine.totals().sessions > 0;
        if has_sessions && self.uses("session", 4) {
            return format!("session={}", self.session());
        }
        self.pick(&["ttl=1s", "ttl=3s", "ttl=6s", "ttl=6s", "ttl=none"]).to_owned()
    }

    /// Returns a request id that is usually new. It may be in use, or have the bits of a lease id.
    fn request_id(&mut self) -> String {
        self.requests_issued += 1;
        let id = match self.below(30) {
            0 | 1 => REQUEST_IDS_FROM + self.requests_issued - 1,
            2 => self.lease(),
            3 => scatter(self.leases_issued + 1),
            _ => REQUEST_IDS_FROM + self.requests_issued,
        };
        format!("request={id}")
    }

    fn account(&mut self) -> String {
        if !self.uses("account", 5) {
            return String::new();
        }
        let id = self.pick(&ACCOUNTS);
        let locks_max = self.pick(&["-", "-", "0", "1", "2", "3", "5"]);
        format!("account={id}:{locks_max}:{}", self.pick(&["-", "-", "1", "2"]))
    }

    /// Returns the options that describe the client of an acquire, a hand-over or a session.
    fn client(&mut self) -> String {
        let owner = self.pick(&["p", "q"]);
        let request_id = if self.uses("request", 4) { self.request_id() } else { String::new() };
        // Large metadata has capacity for none or only some of the entries that rules add.
        let metadata = if self.uses("large", 50) {
            format!("metadata=k:{}", "x".repeat(self.pick(&[4_090, 4_090, 4_070, 4_040])))
        } else {
            let entries = ["metadata=job:1", "metadata=reason:demo", "metadata=oarlock.as:ann"];
            self.option("metadata", 5, &entries).to_owned()
        };
        format!("owner={owner} {request_id} {metadata} {}", self.account())
    }

    /// Returns the options that every form of acquire has.
    fn waiting_client(&mut self) -> String {
        let wait = self.pick(&["", "", "wait=1ms", "wait=3s", "wait=20s", "wait=20s", "wait=1h"]);
        let grace = self.pick(&["", "grace=0s", "grace=1s", "grace=6s"]);
        format!("{wait} {grace} {}", self.client())
    }

    fn mode(&mut self) -> &'static str {
        if !self.uses("mode", 4) {
            return "exclusive";
        }
        self.pick(&["shared", "shared", "shared", "shared", "1/3", "1/3", "2/3", "1/1", "2/5"])
    }

    fn lock_delay(&mut self) -> &'static str {
        if self.uses("delay", 4) { self.pick(&["2s", "5s"]) } else { "0s" }
    }

    /// Returns one lock or several in any order. Now and then a lock is listed twice.
    fn some_locks(&mut self, are_several: bool) -> Vec<&'static str> {
        let mut remaining = LOCKS[..self.locks.len().max(2)].to_vec();
        let count = if are_several { 2 + self.index(remaining.len() - 1) } else { 1 };
        let mut locks = vec![self.lock()];
        remaining.retain(|lock| *lock != locks[0] || self.one_in(40));
        while locks.len() < count {
            locks.push(remaining.remove(self.index(remaining.len())));
        }
        locks
    }

    fn claims(&mut self, are_several: bool, are_exclusive: bool) -> String {
        let mut claims = Vec::new();
        for lock in self.some_locks(are_several) {
            let mode = if are_exclusive && !self.one_in(40) { "exclusive" } else { self.mode() };
            claims.push(format!("{lock}:{NEW_ID}:{mode}:{}", self.lock_delay()));
        }
        claims.join(" ")
    }

    /// Returns the locks of a request with the options that depend on them. Only an extended
    /// request can take a lock over, or need several locks of a pool.
    fn locks_and_options(&mut self, is_extended: bool) -> String {
        let mut words = Vec::new();
        if self.uses("pool", 7) {
            words.extend([self.claims(true, true), "any=yes".to_owned()]);
            if is_extended && self.one_in(2) {
                words.push(format!("count={}", self.pick(&[2, 2, 2, 2, 3])));
            }
        } else if self.uses("multi", 6) {
            words.push(self.claims(true, false));
        } else {
            let build = self.build();
            words.extend([self.claims(false, !build.is_empty()), build]);
        }

        let is_single = words[0].matches(NEW_ID).count() == 1;
        if is_extended && (is_single || self.one_in(20)) {
            let take_overs = ["take-over=why", "take-over=why", "take-over=why now=yes"];
            words.push(self.option("take-over", 8, &take_overs).to_owned());
        }
        format!("{} {}", words.join(" "), self.acquire_options())
    }

    /// Returns the options of a build, or nothing. Now and then a pipeline lacks its build.
    fn build(&mut self) -> String {
        let build = self.option("build", 5, &["build=1", "build=2", "build=3", "build=4"]);
        let has_pipeline =
            if build.is_empty() { self.one_in(100) } else { self.uses("pipeline", 2) };
        if has_pipeline && self.level >= 8 {
            return format!("{build} pipeline={}", self.pick(&PIPELINES));
        }
        build.to_owned()
    }

    fn acquire_options(&mut self) -> String {
        let bypass = if !self.uses("bypass", 7) {
            String::new()
        } else if self.one_in(2) {
            "override=urgent".to_owned()
        } else {
            format!("under={}", self.held_lease(|name| name.starts_with("freeze:")).0)
        };
        let max_hold = self.option("max", 6, &["max=2s", "max=5s"]);
        let min_hold = self.option("min", 6, &["min=2s", "min=5s"]);
        let priority = self.option("priority", 6, &["priority=1", "priority=9"]);
        format!("{bypass} {max_hold} {min_hold} {priority} {}", self.waiting_client())
    }

    fn single_acquire(&mut self) -> String {
        let lock = format!("{} mode={} delay={}", self.lock(), self.mode(), self.lock_delay());
        format!("acquire {lock} id={NEW_ID} {} {}", self.lifetime(), self.waiting_client())
    }

    fn acquire_without_options(&mut self) -> String {
        let are_several = !self.one_in(4);
        let claims = self.claims(are_several, false);
        format!("many {claims} {} {}", self.lifetime(), self.waiting_client())
    }

    fn anonymous_request(&mut self, verb: &str) -> String {
        format!("{verb} {} {}", self.locks_and_options(verb == "with"), self.lifetime())
    }

    fn holder_ttl(&mut self) -> &'static str {
        self.pick(&["2s", "9s", "9s", "2h", "none", "keep", "default", "exempt", "2s+", "7s+"])
    }

    fn persistent_request(&mut self) -> String {
        let held = self.option("held", 8, &["held=yes"]);
        let background = self.option("background", 5, &["background=yes"]);

        // A join that keeps the TTL is the one request that can lack an expiry.
        let ttl = if !held.is_empty() && self.one_in(2) { "keep" } else { self.holder_ttl() };
        let holder = format!("as={} ttl={ttl} {held} {background}", self.holder());
        format!("persist {} {holder}", self.locks_and_options(true))
    }

    fn explicit_command(&mut self) -> String {
        let held = self.option("held", 5, &["held=yes"]);
        let ttl = if self.one_in(40) { "none" } else { self.pick(&["1s", "4s"]) };
        let holder = if held.is_empty() { self.holder() } else { self.existing_holder() };
        format!("inside {} as={holder} ttl={ttl} {held}", self.locks_and_options(true))
    }

    fn inherited_command(&mut self) -> String {
        let held = if self.one_in(40) { "held=yes" } else { "" };
        let enclosing = format!("in={},{},{}", self.lease(), self.lease(), self.lease());
        let holder =
            format!("as={} ttl={} {enclosing} {held}", self.holder(), self.pick(&["1s", "4s"]));
        format!("inherit {} {holder}", self.locks_and_options(true))
    }

    fn join(&mut self) -> String {
        match self.named_grant(|_, name| name.frozen().is_none()) {
            Some((holder, grant)) => self.join_grant(holder, &grant),
            None => self.explicit_command(),
        }
    }

    /// Requests a lock that a named holder has, as its next job or as a nested command.
    fn join_grant(&mut self, holder: &str, grant: &Grant) -> String {
        let mode = match grant.mode {
            Mode::Exclusive => "exclusive",
            Mode::Shared => "shared",
            Mode::Permits(_) => "1/3",
        };
        let claim = format!("{}:{NEW_ID}:{mode}:{}", grant.name.as_str(), self.lock_delay());
        let held = self.option("held", 5, &["held=yes"]);
        let request = match self.below(5) {
            0 => format!("persist {claim} {held}"),
            1 | 2 => format!("inside {claim} {held}"),
            _ => format!("inherit {claim} in={}", { grant.lease_id.0 }),
        };
        let build = if mode == "exclusive" { self.build() } else { String::new() };
        format!("{request} as={holder} ttl=9s {build} {}", self.acquire_options())
    }

    /// The longer period is subject to the rule for daylight saving time.
    fn job_start(&mut self) -> String {
        let are_several = self.uses("multi", 5);
        let claims = if are_several || self.one_in(4) {
            self.claims(are_several, true)
        } else {
            // Most scripts use the last lock for nothing else.
            format!("{}:{NEW_ID}", LOCKS[3])
        };
        let (first_lock, _) = claims.split_once(':').expect("the claim has a colon");
        let schedule = if self.one_in(5) {
            format!("period=4h at={}m", 5 * self.below(100))
        } else {
            format!("period={PERIOD_MS}ms at={}ms", self.start_ms(first_lock))
        };
        let build = if are_several { String::new() } else { self.build() };
        // Most runs are short, so that the next start finds the lock free.
        let lifetime = if self.one_in(2) { "ttl=200ms".to_owned() } else { self.lifetime() };
        format!("once {claims} {schedule} {build} {lifetime} {}", self.acquire_options())
    }

    /// Returns the start time of a job. It is often punctual, or almost a period after the last run,
    /// because only the two together make a run early.
    fn start_ms(&mut self, lock: &str) -> u64 {
        let now_ms = self.now_us / 1_000_000 * 1_000;
        let last_ms = self.machine.last_tick(&parse::name(lock)).map(|run| run.started_wall_ms);
        if self.one_in(3) {
            return now_ms + 500 * self.below(20);
        }
        match last_ms {
            Some(last_ms) => {
                last_ms + self.pick(&[1_000, 8_999, 9_000, 9_000, 9_500, 10_000, 11_000])
            }
            None => now_ms - now_ms % PERIOD_MS,
        }
    }

    fn freeze(&mut self) -> String {
        let freeze = format!("freeze:{}:{NEW_ID}", self.pick(&FROZEN));
        let except = self.pick(&["", "", "", "except=a", "except=b/", "except=b,d"]);
        let max_hold = self.pick(&["", "max=2s", "max=5s"]);
        let invalid =
            if self.one_in(20) { self.pick(&["wait=1s", "min=1s", "delay=1s"]) } else { "" };
        let below = if self.level >= 10 { self.pick(&["", "below=yes", "below=yes"]) } else { "" };
        let options = format!("{except} {below} {max_hold} {invalid} {}", self.client());
        if self.one_in(3) {
            format!("persist {freeze} as={} ttl={} {options}", self.holder(), self.holder_ttl())
        } else {
            format!("as {freeze} {} {options}", self.lifetime())
        }
    }

    fn detach(&mut self) -> String {
        if self.one_in(3) {
            return "detach-all".to_owned();
        }
        format!("{} {}", self.pick(&["detach", "detach-closed"]), self.lease())
    }

    fn failure_report(&mut self) -> String {
        let count = if self.one_in(50) { self.pick(&[0, 65]) } else { self.pick(&[1, 1, 1, 2, 3]) };
        let leases: Vec<String> = (0..count).map(|_| self.working_lease().to_string()).collect();
        let stopped = self.pick(&["", "stopped=yes"]);
        let keep = self.option("keep", 2, &["keep=yes"]);
        format!("fail {} {stopped} {keep}", leases.join(" "))
    }

    /// Returns a lease that is usually held and has a TTL of its own, so that it can be kept.
    fn working_lease(&mut self) -> u128 {
        let mut leases = self.live_leases.clone();
        leases.retain(|id| {
            let limits = self.machine.lease_limits(*id).expect("the lease is live");
            let is_held = matches!(self.machine.lease(*id), LeaseView::Held(_));
            is_held && limits.ttl_ms.is_some() && !limits.is_freeze_or_persistent
        });

        // Most rules are about the other leases of the grant.
        let token_of = |id: &LeaseId| match self.machine.lease(*id) {
            LeaseView::Held(grant) => Some(grant.token),
            _ => None,
        };
        let tokens: Vec<_> = self.live_leases.iter().map(token_of).collect();
        let mut sharing = leases.clone();
        sharing.retain(|id| tokens.iter().filter(|token| **token == token_of(id)).count() > 1);
        if !sharing.is_empty() && self.one_in(2) {
            return self.pick(&sharing).0;
        }

        if leases.is_empty() || self.one_in(5) { self.lease() } else { self.pick(&leases).0 }
    }

    fn release_kept(&mut self) -> String {
        let identity = if self.uses("account", 4) {
            format!("identity={}", self.pick(&ACCOUNTS))
        } else {
            String::new()
        };
        let lock = self.lock_where(is_kept);
        format!("release-kept {lock} {identity} {}", self.request_id())
    }

    fn force_release(&mut self) -> String {
        let lock = match self.below(6) {
            0 => format!("freeze:{}", self.pick(&FROZEN)),
            1 | 2 => self.lock().to_owned(),
            _ => self.lock_where(is_closed).to_owned(),
        };
        let target = match self.below(4) {
            0 => format!("token={}", self.token_of(&lock)),
            1 => format!("waiter={}", self.lease()),
            _ => String::new(),
        };
        format!("force {lock} {target} delay={}", self.pick(&["remaining", "0s", "0s", "1s"]))
    }

    fn hand_over(&mut self) -> String {
        let (lease, _) = self.held_lease(|_| true);
        let successor = format!("id={NEW_ID} {}", self.client());
        if self.one_in(2) {
            return format!("hand-over {lease} {successor} {}", self.lifetime());
        }
        format!("hand-over-to {lease} {successor} as={} ttl={}", self.holder(), self.holder_ttl())
    }

    fn edit(&mut self) -> String {
        let (lease, lock) = self.held_lease(|_| true);
        let target = if lock.starts_with("freeze:") || self.one_in(20) {
            format!("{lock} token={}", self.token_of(&lock))
        } else {
            lease.to_string()
        };
        let end = self.pick(&["", "for=none", "for=1s", "for=4s"]);
        format!("edit {target} {end} {}", self.pick(&["", "reason=demo", "reason=late"]))
    }

    fn operation_by_name(&mut self) -> String {
        let lock = if self.one_in(3) { format!("lock={}", self.lock()) } else { String::new() };
        let holder = format!("as={} {lock}", self.existing_holder());
        let request_id = if self.one_in(2) { self.request_id() } else { String::new() };
        match self.below(5) {
            0 | 1 => format!("release-holder {holder} {request_id}"),
            2 => format!("release-holder {holder} abandoned=yes {}", self.request_id()),
            _ => {
                let ttl = self.pick(&["keep", "1s", "8s", "none"]);
                format!("renew-holder {holder} ttl={ttl} {request_id}")
            }
        }
    }

    fn session_command(&mut self) -> String {
        match self.below(6) {
            0 => format!("close {}", self.session()),
            1 => format!("renew-session {}", self.session()),
            _ => {
                let ttl = self.pick(&["3s", "12s", "12s"]);
                format!("open id={} ttl={ttl} {}", self.pick(&SESSIONS), self.client())
            }
        }
    }

    fn transaction(&mut self) -> String {
        let are_several = self.one_in(2);
        let locks = match self.below(20) {
            0 => Vec::new(),
            1..10 => vec![self.lock_where(is_free_or_key)],
            _ => self.some_locks(are_several),
        };
        let mut ops: Vec<String> = locks.into_iter().map(|lock| self.txn_op(lock)).collect();

        // A client that releases one key while it sets another bypasses the freezes of the first.
        if self.one_in(5) {
            let released = self.lock_where(is_key);
            let acquired = self.lock_where(has_no_holder);
            ops = vec![format!("{released}:any:release {acquired}:any:put/{NEW_ID}/x/never/p")];
        }
        let message =
            self.pick(&["", "", "", "", "publish=channel/text", "publish=channel/text database=2"]);
        let txn = format!("{} {message} {}", ops.join(" "), self.account());
        if self.uses("bind", 3) {
            return format!("bind {txn} as={}", self.existing_holder());
        }
        format!("transact {txn}")
    }

    /// Uses few, short payloads, so that equal payloads are common.
    fn txn_op(&mut self, lock: &str) -> String {
        let payloads = ["", "x", "xy", "xyz"];
        let precondition = match self.below(16) {
            0 | 1 => "free".to_owned(),
            2 => "held".to_owned(),
            3 => format!("is/{}", self.pick(&payloads)),
            4 => format!("not/{}", self.pick(&payloads)),
            5 => format!("seen/{}/{}", self.token_of(lock), self.below(3)),
            6 => "other".to_owned(),
            _ => "any".to_owned(),
        };

        let payload = self.pick(&payloads);
        let ttl = self.pick(&["keep", "never", "2s", "5s", "2h"]);
        let mutation = match self.below(12) {
            0 | 1 => "nothing".to_owned(),
            2 => format!("write/{ttl}"),
            3 => format!("write/{payload}/{ttl}"),
            4 | 5 => "release".to_owned(),
            _ => format!("put/{NEW_ID}/{payload}/{ttl}/{}", self.pick(&["p", "q"])),
        };
        format!("{lock}:{precondition}:{mutation}")
    }

    fn value_command(&mut self) -> String {
        if self.one_in(4) {
            return format!("unset {}", self.lock());
        }
        let (lease, mut lock) = self.held_lease(|name| !name.starts_with("freeze:"));
        if self.one_in(8) {
            self.lock().clone_into(&mut lock);
        }
        let value = self.pick(&["", "value=1", "value=2", "value=3"]);
        format!("set {lock} {lease} {value} {}", self.account())
    }

    fn record_write(&mut self) -> String {
        let value = self.pick(&["", "value=1", "value=2", "value=3"]);
        let expected = self.pick(&["", "", "", "expect=absent", "expect=1", "expect=2"]);
        format!("put {} {value} {expected}", self.pick(&LOCKS))
    }
}

fn is_closed(machine: &Machine, name: &LockName) -> bool {
    machine.lock(name, 0, 0).closed_until.is_some()
}

fn has_no_holder(machine: &Machine, name: &LockName) -> bool {
    machine.lock(name, 0, 0).holder_count == 0
}

fn is_kept(machine: &Machine, name: &LockName) -> bool {
    let holders = machine.lock(name, 9, 0).holders;
    holders.iter().any(|holder| holder.metadata.entries().any(|(key, _)| key == KEPT_KEY))
}

fn is_key(machine: &Machine, name: &LockName) -> bool {
    matches!(machine.keys([name].into_iter(), machine.now())[0], KeyView::Held { .. })
}

fn is_free_or_key(machine: &Machine, name: &LockName) -> bool {
    !matches!(machine.keys([name].into_iter(), machine.now())[0], KeyView::Other(_))
}

/// Request ids are above all lease ids.
const REQUEST_IDS_FROM: u128 = 10_000;

/// Maps the number of a lease to its id. As with random ids, a later lease often has a lower id.
fn scatter(number: u128) -> u128 {
    number * 1_237 % 9_973 + 1
}
