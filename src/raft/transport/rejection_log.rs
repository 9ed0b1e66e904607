//! Remembers why peers were refused. They try again, so each reason is logged once.

use std::collections::BTreeMap;

use oarlock_text::text;

/// Maximum number of hosts that are remembered. There may be more, so the memory is cleared when it is
/// full.
const HOSTS_MAX: usize = 256;

/// The last reason for which each host was refused.
#[derive(Default)]
pub(super) struct Refusals(BTreeMap<String, String>);

impl Refusals {
    /// Notes a refusal. Returns whether the host of `from` was not refused for this reason before.
    pub(super) fn is_news(&mut self, from: &str, why: &str) -> bool {
        let host = text::host(from);
        if self.0.get(host).is_some_and(|known| known == why) {
            return false;
        }
        if self.0.len() >= HOSTS_MAX {
            self.0.clear();
        }
        self.0.insert(host.to_owned(), why.to_owned());
        true
    }
}
