//! The invariants, one file each. They are independent of the code that they judge: they see only
//! the events that nodes applied, in log order, and what clients may conclude from replies.

mod belief;
mod counts;
mod delay;
mod durable;
mod exclusion;
mod expiry;
mod fifo;
mod forced;
mod freezes;
mod frozen;
mod handover;
pub(crate) mod joins;
mod late;
mod metadata;
mod named;
mod once;
mod reads;
mod refusals;
mod sessions;
pub(crate) mod ticks;
mod tokens;
mod values;
mod votes;
mod watch;

use std::collections::BTreeMap;

pub(crate) use counts::KEYS;
pub(crate) use named::{ByName, HOLDER_TTL_MS, NAMED, is_of_holders};
use oarlock_core::command::{Command, Mode};
use oarlock_core::event::{Event, EventKind};
use oarlock_core::ids::{LeaseId, LockName, SessionId, Token};
use oarlock_core::outcome::{EndReason, Ended, Grant, Outcome, ValueInfo};
use oarlock_core::query::LockView;
use oarlock_service::call::Call;
use oarlock_storage::types::Vote;

use crate::evidence::Evidence;

/// An applied entry. The invariants see it once, when the first node applies it.
pub(crate) struct Entry<'a> {
    pub(crate) index: u64,
    pub(crate) at_ms: u64,
    /// The calm time before the entry, as [`Invariant::passes`] counts it.
    pub(crate) calm_ms: u64,
    pub(crate) events: &'a [Event],
    pub(crate) outcomes: &'a [Outcome],
}

impl<'a> Entry<'a> {
    pub(crate) fn grants(&self) -> impl Iterator<Item = &'a Grant> {
        self.events.iter().filter_map(|event| match &event.kind {
            EventKind::Granted { grant, .. } => Some(grant.as_ref()),
            _ => None,
        })
    }

    pub(crate) fn ends(&self) -> impl Iterator<Item = &'a Ended> {
        self.events.iter().filter_map(|event| match &event.kind {
            EventKind::Ended { ended, .. } => Some(ended),
            _ => None,
        })
    }

    /// Whether the entry ends the lock-delay of a lock.
    pub(crate) fn reopens(&self, lock: &LockName) -> bool {
        let mut kinds = self.events.iter().map(|event| &event.kind);
        kinds.any(|kind| matches!(kind, EventKind::Reopened { name } if name == lock))
    }

    pub(crate) fn expiries(&self) -> impl Iterator<Item = &'a Ended> {
        let expired = |how| matches!(how, EndReason::Expired | EndReason::SessionExpired);
        self.ends().filter(move |ended| ended.token.is_some() && expired(ended.how))
    }
}

/// A reply to a client, with the simulated times of request and reply.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    pub(crate) client: u64,
    pub(crate) asked_at: u64,
    pub(crate) answered_at: u64,
    /// The requested effect, if a rejection promises that it never happens.
    pub(crate) about: Option<About>,
    pub(crate) what: Told,
}

/// An effect that happens at most once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum About {
    /// The claim with this label.
    Claim(String),
    Release(LeaseId),
    Open(SessionId),
}

impl About {
    pub(crate) fn of(call: &Call) -> Option<Self> {
        let Call::Propose(command) = call else { return None };
        match command {
            Command::Acquire(it) => Some(Self::Claim(it.owner.as_str().to_owned())),
            Command::AcquireMany(it) => Some(Self::Claim(it.owner.as_str().to_owned())),
            Command::AcquireAs(it) => Some(Self::Claim(it.request.owner.as_str().to_owned())),
            Command::HandOver(it) => Some(Self::Claim(it.owner.as_str().to_owned())),
            Command::Release { lease_id } => Some(Self::Release(*lease_id)),
            Command::OpenSession(it) => Some(Self::Open(it.session_id)),
            Command::Transact(it) => {
                let put = it.steps.iter().find_map(|step| step.put());
                put.map(|put| Self::Claim(put.owner.as_str().to_owned()))
            }
            _ => None,
        }
    }
}

/// What a client may conclude from a reply, or reports about itself.
#[derive(Debug, Clone)]
pub(crate) enum Told {
    /// The claim with this label is granted. The label is the owner text and belongs to one
    /// request. `first_asked_at` is when the client first sent it.
    Granted {
        label: String,
        first_asked_at: u64,
        repeats: bool,
        grants: Vec<Grant>,
    },
    Renewed {
        lease_id: LeaseId,
        ttl_ms: u64,
    },
    /// A session was opened or renewed.
    Session {
        session_id: SessionId,
        ttl_ms: u64,
    },
    SessionClosed {
        session_id: SessionId,
    },
    /// The client is about to write this text.
    Writes {
        name: LockName,
        text: String,
    },
    Written {
        name: LockName,
        value: Box<ValueInfo>,
    },
    /// A key counts this far since the put with this token.
    Count {
        name: LockName,
        token: Token,
        count: u64,
    },
    /// A call in the name of a holder succeeded.
    ByName {
        holder: String,
        what: ByName,
    },
    /// A start of this tick was skipped because of the run with this token.
    TickTaken {
        tick: u64,
        token: Token,
    },
    /// A force release ended these grants.
    Forced {
        ended: Vec<Ended>,
    },
    /// Reported by the client when it asks to end a lease: from now on it no longer trusts it.
    GivesUp {
        lease_id: LeaseId,
    },
    Released {
        lease_id: LeaseId,
    },
    Gone {
        lease_id: LeaseId,
    },
    Fence {
        name: LockName,
        token: Token,
        held: bool,
    },
    Look(Box<LockView>),
    Refused(String),
    /// The call may or may not have had an effect.
    Unknown(String),
}

/// What a stream showed to a watcher.
pub(crate) enum Seen<'a> {
    Event(&'a Event),
    /// The stream reported that events before this revision are missing.
    Gap(u64),
    /// The run is over, and this is the newest revision.
    End(u64),
}

/// Reasons of force releases: the first keeps the lock closed for the rest of the lease, the second
/// for the given number of milliseconds.
pub(crate) const FORCED_GENTLY: &str = "for what remains";
pub(crate) const FORCED_FOR_MS: &str = "for ms ";

/// Metadata keys under which clients store the label and the lock-delay of a request.
pub(crate) const LABEL_KEY: &str = "label";
pub(crate) const DELAY_KEY: &str = "delay_ms";

/// Returns the text under a key of the grant's metadata.
pub(crate) fn noted<'a>(grant: &'a Grant, key: &str) -> Option<&'a str> {
    grant.metadata.entries().find(|(its, _)| *its == key).map(|(_, text)| text)
}

/// One invariant, with the state that it needs.
pub(crate) trait Invariant: Send {
    fn name(&self) -> &'static str;

    /// Whether it sees the events of the locks of named holders. Most invariants take each request for one grant.
    fn judges_holders(&self) -> bool {
        false
    }

    fn applied(&mut self, _entry: &Entry<'_>) -> Result<(), String> {
        Ok(())
    }

    fn answered(&mut self, _answer: &Answer) -> Result<(), String> {
        Ok(())
    }

    fn voted(&mut self, _node: u64, _vote: Vote) -> Result<(), String> {
        Ok(())
    }

    fn restarted(&mut self, _node: u64, _vote: Option<Vote>) -> Result<(), String> {
        Ok(())
    }

    fn watched(&mut self, _watcher: u64, _seen: &Seen<'_>) -> Result<(), String> {
        Ok(())
    }

    fn outage(&mut self, _from_ms: u64, _upto_ms: u64) {}

    /// Called with the calm time so far: time in which a leader served and nothing kept a majority
    /// from working.
    fn passes(&mut self, _calm_ms: u64) -> Result<(), String> {
        Ok(())
    }

    fn rest(&mut self) -> Result<(), String> {
        Ok(())
    }
}

pub(crate) fn all(evidence: &Evidence) -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(exclusion::Exclusion::default()),
        Box::new(tokens::Tokens::default()),
        Box::new(fifo::Fifo::default()),
        Box::new(once::Once::default()),
        Box::new(expiry::Expiry::default()),
        Box::new(late::Late::new(evidence.clone())),
        Box::new(durable::Durable::default()),
        Box::new(belief::Belief::default()),
        Box::new(reads::Reads::default()),
        Box::new(refusals::Refusals::default()),
        Box::new(metadata::Metadata),
        Box::new(votes::Votes::default()),
        Box::new(delay::Delay::new(evidence.clone())),
        Box::new(forced::Forced::new(evidence.clone())),
        Box::new(frozen::Frozen::new(evidence.clone())),
        Box::new(handover::HandOver::new(evidence.clone())),
        Box::new(sessions::Sessions::new(evidence.clone())),
        Box::new(values::Values::new(evidence.clone())),
        Box::new(counts::Counts::new(evidence.clone())),
        Box::new(named::Named::new(evidence.clone())),
        Box::new(joins::Joins::new(evidence.clone())),
        Box::new(ticks::Ticks::new(evidence.clone())),
        Box::new(watch::Watch::new(evidence.clone())),
    ]
}

/// Whether grants in these modes may hold one lock together.
pub(crate) fn compatible(modes: &[Mode]) -> bool {
    if modes.len() < 2 {
        return true;
    }
    let shared = modes.iter().all(|mode| *mode == Mode::Shared);
    let permits: Option<Vec<(u32, u32)>> = modes
        .iter()
        .map(|mode| match mode {
            Mode::Permits(permits) => Some((permits.count(), permits.limit())),
            Mode::Exclusive | Mode::Shared => None,
        })
        .collect();
    shared
        || permits.is_some_and(|permits| {
            let limit = permits[0].1;
            permits.iter().all(|(_, its)| *its == limit)
                && permits.iter().map(|(count, _)| count).sum::<u32>() <= limit
        })
}

/// The holders of each lock, by token.
pub(crate) type Holders = BTreeMap<LockName, BTreeMap<Token, Mode>>;
