//! Models the disk images that a power loss can leave: all synced data, plus a subset of the
//! unsynced operations.
//!
//! The model is harsher than most disks. Syncing a file does not persist its name, unsynced
//! operations survive in any order, and a write can tear at any sector boundary and lose either
//! side. It is milder in two respects: a sector contains either the old or the new data, never
//! garbage, and data is durable once its fsync has returned.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::recorder::{Call, Content, Image, Trace};

/// Writes can tear at multiples of these sizes: a disk sector and a memory page.
const TEAR_BYTES: [usize; 2] = [512, 4096];

/// Selects the unsynced calls that survive a power loss. Calls are numbered from 0 in their
/// original order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Survival {
    Nothing,
    All,
    /// The first calls, up to this count.
    Prefix(usize),
    /// All calls before `write`, and the part of `write` on one side of offset `cut`.
    Torn {
        write: usize,
        cut: usize,
        side: Side,
    },
    /// All calls before this write. The write extends the file, but its data is lost.
    ZeroFilled(usize),
    Only(usize),
    Without(usize),
    /// All writes, but no directory changes.
    Data,
    /// All directory changes, but no writes.
    Names,
    /// All writes, and the first directory changes up to this count.
    DataAndNames(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Before,
    After,
}

/// Returns whether `call` changes the directory `prefix`. Renames never cross directories, so
/// checking the new name is sufficient.
fn is_name_below(call: &Call, prefix: &str) -> bool {
    match call {
        Call::Create { name, .. } | Call::Remove { name } | Call::Rename { to: name, .. } => {
            name.starts_with(prefix)
        }
        Call::Write { .. } | Call::Sync { .. } | Call::SyncDir { .. } => false,
    }
}

/// The synced contents of the disk and the unsynced calls at one point of a trace.
pub(super) struct DiskState<'a> {
    synced: Content,
    unsynced: Vec<&'a Call>,
}

fn is_write(call: &Call) -> bool {
    matches!(call, Call::Write { .. })
}

impl<'a> DiskState<'a> {
    /// Returns the disk after the first `count` calls of the trace.
    pub(super) fn after(trace: &'a Trace, count: usize) -> Self {
        let mut disk_state = Self { synced: Content::of(&trace.start), unsynced: Vec::new() };
        for call in &trace.calls[..count] {
            disk_state.take(call);
        }
        disk_state
    }

    /// Adds the next call.
    pub(super) fn take(&mut self, call: &'a Call) {
        let saved = |pending: &Call| match call {
            Call::Sync { file } => {
                matches!(pending, Call::Write { file: written, .. } if file == written)
            }
            Call::SyncDir { prefix } => is_name_below(pending, prefix),
            Call::Create { .. }
            | Call::Write { .. }
            | Call::Rename { .. }
            | Call::Remove { .. } => false,
        };
        match call {
            Call::Sync { .. } | Call::SyncDir { .. } => {
                let unsynced = std::mem::take(&mut self.unsynced);
                let (now, later): (Vec<_>, Vec<_>) =
                    unsynced.into_iter().partition(|pending| saved(pending));
                for call in now {
                    self.synced.apply(call);
                }
                self.unsynced = later;
            }
            Call::Create { .. }
            | Call::Write { .. }
            | Call::Rename { .. }
            | Call::Remove { .. } => {
                self.unsynced.push(call);
            }
        }
    }

    /// Returns all survival patterns to test, in a deterministic order.
    pub(super) fn survivals(&self) -> Vec<Survival> {
        let count = self.unsynced.len();
        let mut all = vec![Survival::Nothing];
        if count == 0 {
            return all;
        }
        all.push(Survival::All);
        all.extend((1..count).map(Survival::Prefix));
        for (at, call) in self.unsynced.iter().enumerate() {
            if let Call::Write { offset, bytes, .. } = call {
                all.push(Survival::ZeroFilled(at));
                for cut in cuts(*offset, bytes) {
                    let torn = |side| Survival::Torn { write: at, cut, side };
                    all.extend([torn(Side::Before), torn(Side::After)]);
                }
            }
        }
        if count > 1 {
            all.extend((0..count).flat_map(|at| [Survival::Only(at), Survival::Without(at)]));
            let names = self.unsynced.iter().filter(|call| !is_write(call)).count();
            all.extend([Survival::Data, Survival::Names]);
            all.extend((1..names).map(Survival::DataAndNames));
        }
        all
    }

    /// Returns the directory contents after a power loss with this survival pattern.
    pub(super) fn image(&self, survival: Survival) -> Image {
        let mut content = self.synced.clone();
        let mut names = 0;
        for (at, call) in self.unsynced.iter().enumerate() {
            names += usize::from(!is_write(call));
            let survives = match survival {
                Survival::Nothing => false,
                Survival::All => true,
                Survival::Prefix(first) => at < first,
                Survival::Torn { write, .. } | Survival::ZeroFilled(write) => at < write,
                Survival::Only(one) => at == one,
                Survival::Without(one) => at != one,
                Survival::Data => is_write(call),
                Survival::Names => !is_write(call),
                Survival::DataAndNames(first) => is_write(call) || names <= first,
            };
            if survives {
                content.apply(call);
            }
        }
        let partly = if let Survival::Torn { write, cut, side } = survival {
            Some((write, Some((cut, side))))
        } else if let Survival::ZeroFilled(write) = survival {
            Some((write, None))
        } else {
            None
        };
        if let Some((write, part)) = partly
            && let Some(Call::Write { file, offset, bytes }) = self.unsynced.get(write)
        {
            // The new length can become durable before the data does.
            content.write(*file, offset + bytes.len(), &[]);
            match part {
                None => {}
                Some((cut, Side::Before)) => content.write(*file, *offset, &bytes[..cut - offset]),
                Some((cut, Side::After)) => content.write(*file, cut, &bytes[cut - offset..]),
            }
        }
        content.image()
    }

    /// Returns the distinct images of all survivals, with the number of each.
    pub(super) fn images(&self) -> impl Iterator<Item = (usize, Survival, Image)> {
        let mut seen = BTreeSet::new();
        self.survivals().into_iter().enumerate().filter_map(move |(number, survival)| {
            let image = self.image(survival);
            let mut hasher = DefaultHasher::new();
            image.hash(&mut hasher);
            seen.insert(hasher.finish()).then_some((number, survival, image))
        })
    }
}

/// Returns the offsets at which a write can tear. A write of zeros is torn only at page boundaries.
fn cuts(offset: usize, bytes: &[u8]) -> BTreeSet<usize> {
    let blank = bytes.iter().all(|byte| *byte == 0);
    let sizes = if blank { &TEAR_BYTES[1..] } else { &TEAR_BYTES[..] };
    let boundaries = |size: &usize| {
        let size = *size;
        (offset / size + 1..).map(move |at| at * size)
    };
    let end = offset + bytes.len();
    sizes.iter().flat_map(|size| boundaries(size).take_while(|at| *at < end)).collect()
}
