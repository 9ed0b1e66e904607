//! The history archive in the reference model. It keeps the last grants of locks whose entries have
//! left the history ring.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use oarlock_core::history::PastGrant;
use oarlock_core::ids::{LockName, Token};
use oarlock_core::outcome::EndReason;

use super::ReferenceModel;
use super::history::bytes_of;

#[derive(Debug, Clone)]
pub(super) struct ArchivedLock {
    name: LockName,
    since: Token,
    pub(super) grants: Vec<PastGrant>,
}

impl ArchivedLock {
    /// Returns the indexes of the grants that are neither the last one nor the last success.
    fn details(&self) -> Vec<usize> {
        let success = self.grants.iter().rposition(has_succeeded);
        (0..self.grants.len().saturating_sub(1)).filter(|index| Some(*index) != success).collect()
    }

    fn last_runs(&self) -> Vec<PastGrant> {
        let indexes = (0..self.grants.len()).filter(|index| !self.details().contains(index));
        indexes.map(|index| self.grants[index].clone()).collect()
    }

    fn bytes(&self) -> usize {
        192 + bytes_of(&self.last_runs())
    }

    fn entry(&self, size: usize) -> Entry<'_> {
        let age = self.grants.last().map_or(self.since, |grant| grant.token);
        Entry { name: &self.name, size, age }
    }
}

/// A lock, as the eviction rule of level 9 sees it.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) name: &'a LockName,
    pub(super) size: usize,
    pub(super) age: Token,
}

impl ReferenceModel {
    /// Evicts the oldest chunk of the ring. From level 6 its grants are offered to the archive.
    pub(super) fn archive_oldest(&mut self, entering: &PastGrant) {
        while !self.history[0].is_empty() {
            let grant = self.history[0].remove(0);
            if self.level >= 9 {
                self.archive_by_segments(grant, entering);
            } else if self.level >= 6 {
                self.archive_by_bits(grant);
            }
        }
        self.history.remove(0);
    }

    fn archive_by_segments(&mut self, grant: PastGrant, entering: &PastGrant) {
        match self.archive.iter().position(|lock| lock.name == grant.name) {
            Some(index) => self.archive_further_grant(index, grant, entering),
            None => self.archive_first_grant(grant, entering),
        }

        while self.detailed_entries().len() > self.limits.detailed_locks_max {
            let name = victim(&self.detailed_entries(), "").name.clone();
            let lock = self.archive.iter_mut().find(|lock| lock.name == name);
            let lock = lock.expect("the victim is archived");
            lock.grants = lock.last_runs();
            self.reached.push("archive dropped details");
        }
        while self.archived_bytes() > self.limits.archived_bytes_max {
            let name = victim(&self.archived_entries(), "").name.clone();
            self.archive.retain(|lock| lock.name != name);
            self.reached.push("archive evicted a lock");
        }
    }

    fn archive_first_grant(&mut self, grant: PastGrant, entering: &PastGrant) {
        let lock =
            ArchivedLock { name: grant.name.clone(), since: self.last_token, grants: vec![grant] };
        let is_full = self.archived_bytes() + lock.bytes() > self.limits.archived_bytes_max;
        if is_full
            && let Some((prefix, rival)) = rival(&self.archived_entries(), &lock.name, "")
            && next_prefix(&lock.name, &prefix).is_none()
            && self.is_burst(&lock.name, &rival, entering)
        {
            self.reached.push("burst dropped a lock");
            return;
        }
        self.archive.push(lock);
    }

    fn archive_further_grant(&mut self, index: usize, grant: PastGrant, entering: &PastGrant) {
        let mut lock = self.archive[index].clone();
        let detailed = self.detailed_entries();
        let mut grants_max = self.limits.archived_per_lock_max;
        if detailed.len() >= self.limits.detailed_locks_max
            && lock.details().is_empty()
            && let Some((_, rival)) = rival(&detailed, &lock.name, "")
            && self.is_burst(&lock.name, &rival, entering)
        {
            grants_max = 1;
            self.reached.push("burst got no details");
        }

        lock.grants.push(grant);
        let newer = self.newer_in_ring(&lock);
        if newer.len() >= grants_max {
            let success = lock.grants.iter().rfind(|grant| has_succeeded(grant));
            let is_needed = !newer.iter().any(has_succeeded);
            lock.grants = success.filter(|_| is_needed).into_iter().cloned().collect();
            if !lock.grants.is_empty() {
                self.reached.push("busy lock kept its success");
            }
        }
        while let Some(oldest) = lock.details().first()
            && (lock.grants.len() > grants_max || bytes_of(&lock.grants) > 16_384)
        {
            if lock.grants.len() <= grants_max {
                self.reached.push("archive exceeded its bytes");
            }
            lock.grants.remove(*oldest);
        }
        self.archive[index] = lock;
    }

    fn is_burst(&self, name: &LockName, rival: &LockName, entering: &PastGrant) -> bool {
        let end_ms = |grant: &PastGrant| grant.end.as_ref().expect("the grant has ended").wall_ms;
        let rival = self.archive.iter().find(|lock| lock.name == *rival);
        let last = rival.and_then(|lock| lock.grants.last());
        last.is_some_and(|last| end_ms(last).abs_diff(end_ms(entering)) < 600_000)
            && next_prefix(name, "") == next_prefix(&entering.name, "")
    }

    fn archived_bytes(&self) -> usize {
        self.archive.iter().map(ArchivedLock::bytes).sum()
    }

    fn archived_entries(&self) -> Vec<Entry<'_>> {
        self.archive.iter().map(|lock| lock.entry(lock.bytes().div_ceil(1_024))).collect()
    }

    fn detailed_entries(&self) -> Vec<Entry<'_>> {
        let detailed = self.archive.iter().filter(|lock| !lock.details().is_empty());
        detailed.map(|lock| lock.entry(1)).collect()
    }

    fn newer_in_ring(&self, lock: &ArchivedLock) -> Vec<PastGrant> {
        let ring = self.history.iter().flatten();
        ring.filter(|grant| grant.name == lock.name && grant.token > lock.since).cloned().collect()
    }

    fn archive_by_bits(&mut self, grant: PastGrant) {
        let name = grant.name.clone();
        let Some(index) = self.archive.iter().position(|lock| lock.name == name) else {
            let since = self.last_token;
            self.archive.push(ArchivedLock { name: name.clone(), since, grants: vec![grant] });
            if self.archive.len() > self.limits.detailed_locks_max {
                let loser =
                    most_crowded(self.archive.iter().map(|lock| &lock.name).collect(), &name);
                self.archive.retain(|lock| lock.name != loser);
            }
            return;
        };
        let newer = self.newer_in_ring(&self.archive[index]).len();
        let lock = &mut self.archive[index];
        lock.grants.push(grant);
        if newer >= self.limits.archived_per_lock_max {
            lock.grants.clear();
        } else if lock.grants.len() > self.limits.archived_per_lock_max {
            lock.grants.remove(0);
        }

        // No single grant is this large, so the latest always stays.
        while self.level >= 8 && bytes_of(&lock.grants) > 16_384 {
            lock.grants.remove(0);
            self.reached.push("archive exceeded its bytes");
        }
    }
}

fn has_succeeded(grant: &PastGrant) -> bool {
    let end = grant.end.as_ref().expect("the grant has ended");
    let has_failed =
        ["oarlock.result", "oarlock.kept"].iter().any(|key| grant.metadata.get(key).is_some());
    let is_released = end.end_reason == EndReason::Released && end.reason.is_none();
    !has_failed && (is_released || end.end_reason == EndReason::SessionClosed)
}

/// The start of the names under which freezes are stored.
const FREEZE_MARKER: &str = "\u{1}";

/// Returns `prefix` with the next segment of the name, if a slash follows that segment. The marker
/// of a freeze is a prefix too.
fn next_prefix(name: &LockName, prefix: &str) -> Option<String> {
    if prefix.is_empty() && name.frozen().is_some() {
        return Some(FREEZE_MARKER.to_owned());
    }
    let (segment, _) = name.as_str().strip_prefix(prefix)?.split_once('/')?;
    Some(format!("{prefix}{segment}/"))
}

/// The groups under a prefix, in the order in which they lose on a tie.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Plain,
    Single,
    Prefix(String),
}

/// Returns the group of a name. Its next segment makes a group if another entry has it too, or
/// if it is the marker of a freeze.
fn group_of(entries: &[Entry<'_>], name: &LockName, prefix: &str) -> Group {
    let Some(next) = next_prefix(name, prefix) else { return Group::Plain };
    let shares_it =
        |other: &Entry<'_>| other.name != name && other.name.as_str().starts_with(&next);
    let is_group = next == FREEZE_MARKER || entries.iter().any(shares_it);
    if is_group { Group::Prefix(next) } else { Group::Single }
}

fn groups<'a>(entries: &[Entry<'a>], prefix: &str) -> BTreeMap<Group, Vec<Entry<'a>>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for entry in entries {
        groups.entry(group_of(entries, entry.name, prefix)).or_default().push(*entry);
    }
    groups
}

fn size(entries: &[Entry<'_>]) -> usize {
    entries.iter().map(|entry| entry.size).sum()
}

fn oldest<'a>(entries: &[Entry<'a>]) -> Entry<'a> {
    *entries.iter().min_by_key(|entry| (entry.age, entry.name)).expect("a group has an entry")
}

/// Chooses the entry to evict: the oldest of the largest group, at every depth.
fn victim<'a>(entries: &[Entry<'a>], prefix: &str) -> Entry<'a> {
    let candidates = groups(entries, prefix).into_iter().map(|(group, members)| match group {
        Group::Prefix(next) => (size(&members), victim(&members, &next)),
        Group::Plain | Group::Single => (size(&members), oldest(&members)),
    });
    let largest = candidates.min_by_key(|(size, victim)| (Reverse(*size), victim.age));
    largest.expect("there is an entry").1
}

/// Chooses like [`victim`], but takes the oldest entry of the first prefix whose largest group is
/// within the share.
pub(super) fn victim_with_share<'a>(
    entries: &[Entry<'a>],
    prefix: &str,
    share: usize,
) -> Entry<'a> {
    let largest = group_of(entries, victim(entries, prefix).name, prefix);
    let members = groups(entries, prefix).remove(&largest).expect("the victim is in its group");
    if size(&members) <= share {
        return oldest(entries);
    }
    match largest {
        Group::Prefix(next) => victim_with_share(&members, &next, share),
        Group::Plain | Group::Single => oldest(&members),
    }
}

/// Returns the prefix and the oldest entry of the loose names that a new name would join, if its
/// group is at most one short of the largest, at every depth.
fn rival(entries: &[Entry<'_>], new: &LockName, prefix: &str) -> Option<(String, LockName)> {
    let (group, groups) = (group_of(entries, new, prefix), groups(entries, prefix));
    let members = groups.get(&group)?;
    if entries.len() < 2 || groups.values().any(|other| size(other) > size(members) + 1) {
        return None;
    }
    match group {
        Group::Prefix(next) => rival(members, new, &next),
        Group::Plain | Group::Single => Some((prefix.to_owned(), oldest(members).name.clone())),
    }
}

/// Chooses the lock to evict below level 9. Partitions the names bit by bit and continues with
/// the larger side. A tie goes to the side with the new name, or else to the side with the zero
/// bit.
fn most_crowded(mut names: Vec<&LockName>, new: &LockName) -> LockName {
    for bit in 0..64 {
        let is_one = |name: &&LockName| {
            name.as_str().as_bytes().get(bit / 8).is_some_and(|byte| (byte << (bit % 8)) >= 128)
        };
        let (ones, zeros): (Vec<_>, Vec<_>) = names.into_iter().partition(is_one);
        let rank = |part: &[&LockName]| (part.len(), part.contains(&new));
        names = if rank(&ones) > rank(&zeros) { ones } else { zeros };
    }
    names[0].clone()
}
