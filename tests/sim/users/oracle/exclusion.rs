//! P1 and P2, as users see them: no client works under a lock beside an exclusive holder, and each
//! exclusive holder has a higher fencing token than the previous one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::UserOracle;
use crate::trace::lock;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Shared,
}

#[derive(Default)]
pub(super) struct Holders {
    /// The mode of each working client, and the time at which it has sent its acquire, by lock and
    /// client.
    working: BTreeMap<(String, String), (Mode, u64)>,
    /// The time at which the last work under each lock has ended.
    ended_at: BTreeMap<String, u64>,
    last_tokens: BTreeMap<String, u64>,
}

impl Holders {
    /// Returns since when no client has worked under the lock.
    pub(super) fn idle_since(&self, lock: &str) -> Option<u64> {
        let is_in_use = self.working.keys().any(|(name, _)| name == lock);
        (!is_in_use).then(|| self.ended_at.get(lock).copied().unwrap_or(0))
    }
}

/// Work under a lock, which lasts until this value is dropped, except while its process is suspended.
pub(crate) struct Work {
    oracle: Arc<Mutex<UserOracle>>,
    /// The lock and the client.
    key: (String, String),
    mode: Mode,
    sent_at: u64,
}

impl Work {
    /// Starts the work of a client that has sent its acquire at `sent_at`.
    pub(crate) fn start(
        shared: &Arc<Mutex<UserOracle>>,
        name: &str,
        client: &str,
        mode: Mode,
        sent_at: u64,
    ) -> Self {
        let key = (name.to_owned(), client.to_owned());
        let work = Self { oracle: Arc::clone(shared), key, mode, sent_at };
        work.enter(&mut lock(shared));
        work
    }

    /// Starts another step of the work. After a suspension, another client may have the lock.
    pub(crate) fn step(&self) {
        let mut oracle = lock(&self.oracle);
        if !oracle.holders.working.contains_key(&self.key) {
            oracle.coverage.reach("a job that continued after a suspension");
            self.enter(&mut oracle);
        }
    }

    fn enter(&self, oracle: &mut UserOracle) {
        let (name, client) = &self.key;
        oracle.trace.note_text("work", &format!("{name} {client}"));
        for ((other_lock, other), (other_mode, other_sent_at)) in &oracle.holders.working {
            if other_lock != name {
                continue;
            }
            if (self.mode, *other_mode) == (Mode::Shared, Mode::Shared) {
                oracle.coverage.reach("two jobs that shared a lock");
            } else if !oracle.may_be_harmed(name, None, self.sent_at.min(*other_sent_at)) {
                oracle.report(format!(
                    "overlap: {client} works under {name} beside {other}, which sent its acquire at \
                     {other_sent_at} ms"
                ));
            }
        }
        oracle.holders.working.insert(self.key.clone(), (self.mode, self.sent_at));
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        let mut oracle = lock(&self.oracle);
        let now = oracle.now.ms();
        oracle.holders.working.remove(&self.key);
        oracle.holders.ended_at.insert(self.key.0.clone(), now);
    }
}

impl UserOracle {
    /// Interrupts the work of the clients whose names have this prefix. No client can stop the step
    /// in which it is suspended, but it must not start another step without its lock.
    pub(crate) fn record_suspension(&mut self, prefix: &str) {
        self.holders.working.retain(|(_, client), _| !client.starts_with(prefix));
    }

    /// Checks the token with which a client starts to work.
    pub(crate) fn check_token(&mut self, lock: &str, token: u64) {
        if let Some(last) = self.holders.last_tokens.insert(lock.to_owned(), token)
            && last >= token
        {
            self.report(format!("fencing: token {token} of {lock} follows token {last}"));
        }
    }
}
