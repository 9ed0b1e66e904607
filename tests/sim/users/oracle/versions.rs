//! P5 and P6, as users see them: a read returns no older version than one that was acknowledged
//! before the read started.

use super::UserOracle;

pub(super) struct AcknowledgedWrite {
    register: String,
    version: u64,
    sent_at: u64,
    acknowledged_at: u64,
}

impl UserOracle {
    pub(crate) fn record_write(&mut self, register: &str, version: u64, sent_at: u64) {
        let (register, acknowledged_at) = (register.to_owned(), self.now.ms());
        self.writes.push(AcknowledgedWrite { register, version, sent_at, acknowledged_at });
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
        if version < last.version && !self.may_be_harmed(register, Some(version), last.sent_at) {
            self.report(format!(
                "lost write: {register} has version {version}, although version {} was acknowledged \
                 at {} ms",
                last.version, last.acknowledged_at
            ));
        }
    }
}
