//! Counts the situations that the scripts have reached. The comparison with the model proves
//! nothing about a situation that no script reaches, so the test fails if one of them is missing.
//!
//! A situation is a result together with words that describe its command. The words are those of
//! the script line, such as `keep`, `count` or `ttl=exempt`, and these:
//!
//! | word | meaning |
//! |---|---|
//! | `level=6`, `level>=8` | the feature level |
//! | `multi` | the command names several locks, and is not a pool request |
//! | `freeze`, `shared` | the command requests a freeze, or a shared lock |
//! | `frozen` | a freeze covers the lock of the lease |
//! | `closed` | the command force-releases a closed lock without holders |
//!
//! A result is the name of an outcome or a rejection, or what later happens to one of the
//! command's leases, such as `granted from queue` or `holder Expired`. A failure report has one
//! result for each of its leases, such as `lease Kept`. Where the output does not show that a
//! rule has applied, the reference model names it, such as `started early`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use oarlock_core::command::Operation;
use oarlock_core::event::EventKind;
use oarlock_core::ids::{LeaseId, LockName};
use oarlock_core::machine::{ApplyResult, Machine};
use oarlock_core::outcome::{EndReason, FailedLease, Outcome};
use oarlock_core::query::LeaseView;
use oarlock_core::time::LeaseTime;

use crate::generator::LOCKS;
use crate::script::Step;
use crate::script_syntax::parse;

/// The numbers of variants of `Rejection` and `EndReason`.
const REJECTION_COUNT: usize = 35;
const END_REASON_COUNT: usize = 10;

/// The words of a command, and the results that such commands must have.
const SITUATIONS: &[(&str, &[&str])] = &[
    // Named holders with several locks.
    ("persist multi", &["Granted", "QueuedInBackground", "granted from queue", "joined"]),
    ("persist multi", &["joined from queue", "updated", "holder Expired", "holder Abandoned"]),
    ("persist multi", &["HeldInOtherMode", "Deadlock", "SessionLeasesFull", "waiter Abandoned"]),
    ("persist multi level=6", &["granted from queue", "joined", "joined from queue", "updated"]),
    ("inside multi", &["granted from queue", "joined", "joined from queue", "left grant"]),
    ("inside multi held", &["NotHeld", "joined"]),
    ("inherit multi", &["granted from queue", "joined", "joined from queue"]),
    ("multi frozen", &["joined", "joined from queue", "granted from queue"]),
    // Named holders with pools.
    ("persist any", &["Granted", "granted from queue", "joined", "updated", "QueuedInBackground"]),
    ("persist any count", &["Granted", "granted from queue", "joined", "joined from queue"]),
    ("persist any level=6", &["granted from queue", "joined", "updated"]),
    ("inside any", &["granted from queue", "joined", "joined from queue"]),
    ("inside any count", &["granted from queue", "joined"]),
    ("inside any held", &["NotHeld", "joined", "waiter Expired"]),
    ("inherit any", &["granted from queue", "joined", "joined from queue"]),
    ("with any count", &["Granted", "granted from queue", "waiter WaitTimeout"]),
    // Joins under the other rules.
    ("persist", &["TtlNeeded", "SessionsFull", "left grant", "waiter Forced"]),
    ("persist ttl=exempt", &["updated", "granted from queue"]),
    ("persist ttl=default", &["updated", "holder Expired"]),
    ("persist background", &["granted from queue", "joined from queue", "waiter WaitTimeout"]),
    ("persist build", &["joined", "Superseded", "waiter Superseded"]),
    ("persist freeze", &["Granted", "updated", "holder Expired", "holder Released"]),
    ("inside held", &["joined from queue", "waiter Expired"]),
    ("inside build", &["joined", "Superseded"]),
    ("inside min", &["left grant"]),
    ("inside max", &["joined", "holder Expired"]),
    ("inherit shared", &["Granted", "joined", "joined from queue"]),
    // Take-overs.
    ("with take-over", &["Granted", "Queued", "LockHeld", "Frozen", "granted from queue"]),
    ("with take-over session", &["Granted"]),
    ("persist take-over", &["Granted", "granted from queue", "updated"]),
    ("persist take-over level=6", &["Granted", "granted from queue"]),
    // Hand-overs, transactions and edits.
    ("hand-over-to", &["Granted", "GrantShared", "holder Expired", "left grant"]),
    ("hand-over session", &["Granted", "Deadlock"]),
    ("persist", &["holder HandedOver", "holder Forced"]),
    ("bind", &["holder Overwritten", "holder Forced"]),
    ("bind", &["Transacted", "HolderUnknown", "holder Expired", "holder Released"]),
    ("bind level=6", &["holder Expired", "holder Released"]),
    ("edit", &["Renewed", "MetadataFull"]),
    ("edit token", &["Renewed"]),
    // Operations by name.
    ("release-holder", &["released a running command", "RequestIdReused"]),
    ("release-holder level=6", &["released a running command"]),
    ("renew-holder", &["HolderRenewed", "NotHeld", "HolderUnknown"]),
    // Ticks.
    ("once", &["Granted", "TickTaken", "LockHeld", "Frozen", "holder Expired"]),
    ("once multi", &["Granted", "TickTaken"]),
    ("once session", &["Granted"]),
    ("once period=4h", &["Granted", "TickTaken"]),
    ("once level=7", &["started early"]),
    ("once level>=8", &["started early", "early run took its tick", "followed an early run"]),
    ("once multi level=7", &["Granted", "TickTaken"]),
    ("once multi level>=8", &["ignored the tick of another job"]),
    // Quotas.
    ("inside level=7", &["join exceeded a quota"]),
    ("inside level>=8", &["joined beyond the quota", "join exceeded a quota"]),
    ("inside held level>=8", &["joined beyond the quota"]),
    ("inherit level>=8", &["joined beyond the quota"]),
    ("persist account", &["OverQuota", "updated"]),
    ("persist multi account", &["OverQuota", "granted from queue"]),
    ("any count account", &["OverQuota", "granted from queue"]),
    ("hand-over-to account", &["OverQuota", "Granted"]),
    ("once account", &["OverQuota", "Granted"]),
    ("bind account", &["OverQuota", "Transacted"]),
    ("set account", &["OverQuota", "ValueSet"]),
    // Failure reports.
    ("fail", &["lease Released", "lease LeaseGone", "lease LeaseUnknown", "lease LeaseWaiting"]),
    ("fail", &["ClaimsInvalid"]),
    ("fail stopped", &["lease Released", "delayed the lock"]),
    ("fail stopped keep", &["lease Kept", "delayed the lock"]),
    ("fail keep", &["lease Kept", "lease ClaimsInvalid", "removed a maximum hold"]),
    ("fail keep", &["ended a persistent lease", "ended an unclaimed lease", "ended a run"]),
    ("fail keep", &["ended a stranded join", "ended a bound lease"]),
    ("fail keep", &["left a command running", "kept a grant twice"]),
    // Kept leases.
    ("persist", &["waits beside its own command"]),
    ("inside", &["waits beside its own command"]),
    ("inherit", &["waits beside its own command", "joined a kept grant"]),
    ("release-kept", &["released a kept lease", "kept lease left its grant"]),
    ("release-kept", &["released only some", "repeated its result", "RequestIdReused"]),
    ("release-kept identity", &["released a kept lease", "spared another identity"]),
    ("release", &["ended a kept lease", "kept lease left its grant"]),
    ("level>=8", &["passed on a minimum hold"]),
    ("force", &["ended a kept lease"]),
    ("take-over", &["ended a kept lease"]),
    ("hand-over", &["ended a kept lease"]),
    // Pipelines.
    ("pipeline", &["Superseded", "waiter Superseded", "granted from queue", "ClaimsInvalid"]),
    ("pipeline", &["spared a build of another pipeline", "QueueFull", "RequestIdReused"]),
    ("pipeline", &["followed a higher build of another pipeline"]),
    ("pipeline", &["waits beyond the limit of one pipeline", "evicted one pipeline of a lock"]),
    ("pipeline session", &["raised the build of a session"]),
    ("pipeline persist", &["joined", "Superseded", "changed its pipeline"]),
    ("pipeline inside", &["joined", "Superseded"]),
    ("pipeline once", &["Granted"]),
    ("level>=8", &["one pipeline of a lock expired"]),
    // Grace periods.
    ("detach-closed", &["shortened the grace"]),
    ("level=7", &["restarted its grace"]),
    ("level>=8", &["continued its grace", "group continued its grace", "join continued its grace"]),
    // The history.
    ("level>=8", &["history exceeded its bytes", "archive exceeded its bytes"]),
    (
        "level>=9",
        &["archive dropped details", "archive evicted a lock", "busy lock kept its success"],
    ),
    ("level>=10", &["continued a wait", "evicted a wait", "evicted the waits of a lock"]),
    ("level>=10", &["kept a lost lease", "marked a successor", "spared a marked lease"]),
    ("level>=10", &["recorded a failed tick", "recorded a rejection", "raised the tokens"]),
    ("level>=10", &["confirmed instead of queueing", "thawed the locks below"]),
    // Anonymous requests, also at old levels.
    ("multi session", &["Deadlock", "granted from queue", "holder SessionExpired"]),
    ("multi level=1", &["granted from queue"]),
    ("transact account level=4", &["OverQuota", "Transacted"]),
    ("as any level=5", &["granted from queue"]),
    ("as build level=5", &["waiter Superseded"]),
    ("as under frozen", &["granted from queue"]),
    ("force closed level=1", &["stayed closed"]),
    ("force closed level=2", &["stayed closed", "reopened"]),
    ("force closed level=3", &["stayed closed", "reopened"]),
    ("force closed level=4", &["stayed closed", "reopened"]),
    ("force closed level=5", &["stayed closed", "reopened"]),
    ("force closed level=6", &["stayed closed", "reopened"]),
    ("force closed level=7", &["stayed closed", "reopened"]),
    ("force closed level=8", &["stayed closed", "reopened"]),
];

#[derive(Default)]
pub(crate) struct Coverage {
    counts: BTreeMap<(&'static str, &'static str), u64>,
    rejections: BTreeSet<String>,
    end_reasons: BTreeSet<EndReason>,
}

impl Coverage {
    pub(crate) fn add(&mut self, other: Self) {
        for (situation, count) in other.counts {
            *self.counts.entry(situation).or_default() += count;
        }
        self.rejections.extend(other.rejections);
        self.end_reasons.extend(other.end_reasons);
    }

    fn count(&mut self, words: &BTreeSet<String>, result: &str) {
        for (required_words, results) in SITUATIONS {
            if let Some(result) = results.iter().find(|required| **required == result)
                && required_words.split(' ').all(|word| words.contains(word))
            {
                *self.counts.entry((required_words, result)).or_default() += 1;
            }
        }
    }

    #[expect(clippy::print_stdout, reason = "`--nocapture` shows which situations are rare")]
    pub(crate) fn assert_complete(&self) {
        let mut missing = Vec::new();
        for (words, results) in SITUATIONS {
            for result in *results {
                let count = self.counts.get(&(*words, *result)).copied().unwrap_or(0);
                println!("{count:6} {words}: {result}");
                if count == 0 {
                    missing.push(format!("{words}: {result}"));
                }
            }
        }
        assert!(missing.is_empty(), "never reached; add a theme to the generator: {missing:#?}");

        let Self { rejections, end_reasons, .. } = self;
        assert_eq!(rejections.len(), REJECTION_COUNT, "a rejection never occurs: {rejections:?}");
        assert_eq!(end_reasons.len(), END_REASON_COUNT, "an end never occurs: {end_reasons:?}");
    }
}

/// Follows the steps of one script, and counts its situations.
#[derive(Default)]
pub(crate) struct Observer {
    pub(crate) coverage: Coverage,
    /// The words of the command that created each lease.
    origins: BTreeMap<LeaseId, BTreeSet<String>>,
    /// The waiters and the closed locks before the next step.
    waiting: BTreeSet<LeaseId>,
    closed_until: BTreeMap<LockName, LeaseTime>,
}

impl Observer {
    pub(crate) fn observe(
        &mut self,
        step: &Step,
        applied: &ApplyResult,
        machine: &Machine,
        reached_rules: &[&str],
    ) {
        let mut words = words_of(step);
        for rule in reached_rules {
            self.coverage.count(&words, rule);
        }

        match &applied.outcomes[0] {
            Outcome::Rejected(rejection) => {
                self.coverage.rejections.insert(variant_name(rejection));
                self.coverage.count(&words, &variant_name(rejection));
            }
            Outcome::HolderReleased { running_count: 1.., .. } => {
                self.coverage.count(&words, "released a running command");
            }
            Outcome::FailureReported(results) => {
                for result in results {
                    let name = match result {
                        FailedLease::Rejected(rejection) => variant_name(rejection),
                        result => variant_name(result),
                    };
                    self.coverage.count(&words, &format!("lease {name}"));
                }
            }
            outcome => {
                self.coverage.count(&words, &variant_name(outcome));
                for id in &step.new_leases {
                    self.origins.entry(*id).or_insert_with(|| words.clone());
                }
            }
        }

        for event in &applied.events {
            self.observe_event(step, &event.kind, machine);
        }
        self.waiting.extend(&step.new_leases);
        self.waiting.retain(|id| matches!(machine.lease(*id), LeaseView::Waiting { .. }));

        if let Operation::ForceRelease { name, .. } = &step.command.operation
            && self.closed_until.get(name) > Some(&machine.now())
        {
            let is_closed = machine.lock(name, 0, 0).closed_until.is_some();
            words.insert("closed".to_owned());
            self.coverage.count(&words, if is_closed { "stayed closed" } else { "reopened" });
        }
        self.closed_until = closed_locks(machine);
    }

    fn observe_event(&mut self, step: &Step, event: &EventKind, machine: &Machine) {
        let (id, name, result) = match event {
            EventKind::Granted { grant, was_queued: true, .. } => {
                (grant.lease_id, &grant.name, "granted from queue".to_owned())
            }
            EventKind::Ended { ended, .. } => {
                self.coverage.end_reasons.insert(ended.end_reason);
                let role = if ended.token.is_some() { "holder" } else { "waiter" };
                (ended.lease_id, &ended.name, format!("{role} {:?}", ended.end_reason))
            }
            EventKind::LeaseChanged { lease_id, name, .. } => {
                let result = match machine.lease(*lease_id) {
                    LeaseView::Held(_) if self.waiting.contains(lease_id) => "joined from queue",
                    LeaseView::Held(_) if step.new_leases.contains(lease_id) => "joined",
                    LeaseView::Held(_) | LeaseView::Waiting { .. } => "updated",
                    LeaseView::Ended(_) | LeaseView::Unknown => "left grant",
                };
                (*lease_id, name, result.to_owned())
            }
            _ => return,
        };

        let mut words = self.origins.get(&id).cloned().unwrap_or_default();
        if !machine.freezes_over(name).is_empty() {
            words.insert("frozen".to_owned());
        }
        self.coverage.count(&words, &result);
    }
}

fn words_of(step: &Step) -> BTreeSet<String> {
    let mut words = BTreeSet::from([format!("level={}", step.level)]);
    words.extend((8..=step.level).map(|level| format!("level>={level}")));
    for word in step.line.split(' ') {
        words.insert(word.to_owned());
        match word.split_once('=') {
            // `as=ann` must not count as the command `as`.
            Some(("as", _)) => {}
            Some((option, _)) => words.extend([option.to_owned()]),
            None => words.extend(word.split(':').map(str::to_owned)),
        }
    }
    if step.new_leases.len() > 1 && !step.line.contains("any=") {
        words.insert("multi".to_owned());
    }
    words
}

/// Returns the locks that are closed and have no holders, each with the time at which it reopens.
fn closed_locks(machine: &Machine) -> BTreeMap<LockName, LeaseTime> {
    let views = LOCKS.map(|lock| machine.lock(&parse::name(lock), 0, 0));
    let without_holders = views.into_iter().filter(|view| view.holder_count == 0);
    without_holders.filter_map(|view| Some((view.name, view.closed_until?))).collect()
}

fn variant_name(value: &impl Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}
