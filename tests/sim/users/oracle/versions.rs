//! P5 and P6, as users see them: a read returns no older version than one that was acknowledged
//! before the read started.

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
    pub(crate) fn check_read(&self, register: &str, version: u64, sent_at: u64) {
        let is_earlier = |write: &&AcknowledgedWrite| {
            write.register == register && write.acknowledged_at <= sent_at
        };
        let Some(last) = self.writes.iter().rfind(is_earlier) else { return };
        let may_be_undone_by = |target| self.may_be_harmed(target, Some(version), last.sent_at);
        if version < last.version && !may_be_undone_by(register) && !may_be_undone_by(&last.lock_id)
        {
            self.report(format!(
                "lost write: {register} has version {version}, although version {} was acknowledged \
                 at {} ms",
                last.version, last.acknowledged_at
            ));
        }
    }
}
