//! P5 and P6, as users see them: a read returns no older version than one that was acknowledged
//! before the read started, and no version that was rejected or never sent.

use super::UserOracle;

pub(super) struct AcknowledgedWrite {
    register: String,
    /// The id of the lock under which it was written, or an empty string.
    lock_id: String,
    version: u64,
    sent_at: u64,
    acknowledged_at: u64,
}

impl UserOracle {
    /// Records that a client sends a copy of a write.
    pub(crate) fn record_attempt(&mut self, register: &str, version: u64) {
        *self.attempts.entry((register.to_owned(), version)).or_default() += 1;
    }

    /// Records that a node has reported a copy of a write as not applied.
    pub(crate) fn record_rejected_attempt(&mut self, register: &str, version: u64) {
        self.attempts.entry((register.to_owned(), version)).and_modify(|count| *count -= 1);
    }

    pub(crate) fn record_write(
        &mut self,
        register: &str,
        lock_id: &str,
        version: u64,
        sent_at: u64,
    ) {
        self.writes.push(AcknowledgedWrite {
            register: register.to_owned(),
            lock_id: lock_id.to_owned(),
            version,
            sent_at,
            acknowledged_at: self.now.ms(),
        });
    }

    /// Checks that no other client has written this number under the condition that the key was
    /// unchanged.
    pub(crate) fn check_unique(&mut self, key: &'static str, number: u64) {
        if !self.numbers.insert((key, number)) {
            self.report(format!("lost write: two clients have drawn {number} from {key}"));
        }
    }

    /// Checks the version in the response to a read that was sent at `sent_at`.
    pub(crate) fn check_read(&mut self, register: &str, version: u64, sent_at: u64) {
        self.check_quorum(sent_at);
        let attempts = self.attempts.get(&(register.to_owned(), version));
        if version > 0 && attempts.is_none_or(|count| *count == 0) {
            let why = "which was rejected or never sent";
            self.report(format!("refusals: {register} has version {version}, {why}"));
        }

        let is_earlier = |write: &&AcknowledgedWrite| {
            write.register == register && write.acknowledged_at <= sent_at
        };
        let Some(last) = self.writes.iter().rfind(is_earlier) else { return };
        let targets = [register, &last.lock_id];
        if version < last.version
            && !self.by_name.explain_version(targets, version, last.sent_at, self.now.ms())
        {
            self.report(format!(
                "lost write: {register} has version {version}, although version {} was acknowledged \
                 at {} ms",
                last.version, last.acknowledged_at
            ));
        }
    }
}
