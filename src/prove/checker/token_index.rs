//! Indexes of fencing tokens by time.
//!
//! Several rules compare each read with all operations that preceded or followed it. With these
//! indexes, that takes one binary search per read instead of a scan of the history.

use std::time::Duration;

use crate::grant_facts::GrantFacts;

/// Finds the highest token that had been acknowledged before a given time.
#[derive(Default)]
pub(super) struct HighestTokenIndex {
    /// Acknowledgement times in order, each with the highest token up to that time.
    entries: Vec<(Duration, u64)>,
}

impl HighestTokenIndex {
    /// Indexes pairs of an acknowledgement time and a token.
    pub(super) fn new(mut entries: Vec<(Duration, u64)>) -> Self {
        entries.sort_unstable();
        let mut highest = 0;
        for (_, token) in &mut entries {
            highest = highest.max(*token);
            *token = highest;
        }
        Self { entries }
    }

    /// Returns 0 if no token had been acknowledged before `time`.
    pub(super) fn highest_before(&self, time: Duration) -> u64 {
        let earlier_count = self.entries.partition_point(|(at, _)| *at < time);
        self.entries[..earlier_count].last().map_or(0, |(_, token)| *token)
    }
}

/// Finds the grant with the lowest token among those that were requested after a given time.
pub(super) struct LowestGrantIndex<'a> {
    /// Request times in order, each with the lowest-token grant from that time on.
    entries: Vec<(Duration, &'a GrantFacts)>,
}

impl<'a> LowestGrantIndex<'a> {
    pub(super) fn new(grants: impl IntoIterator<Item = &'a GrantFacts>) -> Self {
        let mut entries: Vec<(Duration, &GrantFacts)> =
            grants.into_iter().map(|grant| (grant.called_at, grant)).collect();
        entries.sort_by_key(|(called_at, _)| *called_at);

        // Going backwards, each entry's successor already has the lowest token of all later ones.
        for index in (1..entries.len()).rev() {
            let (_, later_grant) = entries[index];
            let (_, grant) = &mut entries[index - 1];
            if later_grant.token < grant.token {
                *grant = later_grant;
            }
        }
        Self { entries }
    }

    pub(super) fn lowest_requested_after(&self, time: Duration) -> Option<&'a GrantFacts> {
        let first_later = self.entries.partition_point(|(called_at, _)| *called_at <= time);
        self.entries.get(first_later).map(|(_, grant)| *grant)
    }
}
