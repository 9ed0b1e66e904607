//! Opens the state stores of older releases.
//!
//! Releases up to feature level 5 use the *legacy format*, with one sled item per row. Such a
//! store is converted at the first startup after an upgrade. The release with level 6 has
//! uncompressed blocks, which stay as they are; only their checkpoint moves to another key.

use std::io;

use oarlock_core::snapshot::ROW_VERSION;

use crate::codec::{self, invalid};
use crate::snapshot::EncodedRow;
use crate::snapshot::checksum::{RowChecksum, hash};
use crate::state_store::CHECKPOINT_KEY;
use crate::state_store::kv::{KvStore, KvWrite};
use crate::types::SnapshotMeta;

/// Version of the legacy format, which is also the version of its rows.
const FORMAT: u8 = 1;
/// First byte of a row's key.
const ROW: u8 = b'r';
const META_FORMAT: &[u8] = b"meta/format";
const META_CLUSTER: &[u8] = b"meta/cluster";
const META_APPLIED: &[u8] = b"meta/last_applied";
const META_MEMBERSHIP: &[u8] = b"meta/membership";
const META_CHECKSUM: &[u8] = b"meta/checksum";
/// Present while the store contains rows whose log position has not been written.
const META_UNFINISHED: &[u8] = b"meta/unfinished";
/// The key of the checkpoint in a store that has no compressed blocks.
const META_RECORD: &[u8] = b"meta/record";

/// The verified contents of a store in the legacy format.
pub(crate) struct LegacyState {
    pub(crate) rows: Vec<EncodedRow>,
    pub(crate) position: SnapshotMeta,
}

/// Returns the write that sets the legacy "unfinished" marker. Every store in the current format
/// carries it, so that after a downgrade an older release treats the store as incomplete instead of
/// corrupt.
pub(crate) fn unfinished() -> KvWrite {
    (META_UNFINISHED.to_vec(), Some(Vec::new()))
}

/// Moves the checkpoint of a store with uncompressed blocks to its current key. After a downgrade,
/// the older release then finds no checkpoint and rebuilds the store, instead of reporting the
/// compressed blocks as corrupt.
pub(crate) fn move_checkpoint(kv: &dyn KvStore) -> io::Result<()> {
    let Some(checkpoint) = kv.get(META_RECORD)? else { return Ok(()) };
    kv.write(vec![(CHECKPOINT_KEY.to_vec(), Some(checkpoint)), (META_RECORD.to_vec(), None)])
}

/// Reads and verifies a legacy store. Returns `None` if it is marked as unfinished. Any
/// inconsistency is an error.
///
/// Older releases stored one sled item per row, and marked the store as unfinished while it had
/// rows whose log position was not written yet.
pub(crate) fn read(kv: &dyn KvStore, cluster_id: u128) -> io::Result<Option<LegacyState>> {
    if kv.get(META_UNFINISHED)?.is_some() {
        return Ok(None);
    }

    let mut checksum = RowChecksum::default();
    let mut rows = Vec::new();
    kv.for_each(&mut |key, value| {
        // The other keys are metadata. A legacy store has no blocks, so the block number is 0.
        if let Some((&ROW, row_key)) = key.split_first() {
            checksum.set(row_key, value, 0);
            rows.push((row_key.to_vec(), value.to_vec()));
        }
        Ok(())
    })?;

    // The rows are copied without conversion, so this release must still use their version.
    if get_required(kv, META_FORMAT)? != [FORMAT] || ROW_VERSION != FORMAT {
        return Err(invalid("unsupported format"));
    }
    if get_required(kv, META_CLUSTER)? != cluster_id.to_le_bytes() {
        return Err(invalid("it belongs to a different cluster"));
    }

    // The stored checksum is the row count, the row sum, and a hash of the log position.
    let applied = get_required(kv, META_APPLIED)?;
    let membership = get_required(kv, META_MEMBERSHIP)?;
    let stored: (u64, u64, u64) = codec::decode(&get_required(kv, META_CHECKSUM)?)?;
    let computed = (checksum.count(), checksum.sum, hash(&[&applied, &membership]));
    if stored != computed {
        return Err(invalid(format!(
            "row checksum mismatch: found {} rows, expected {}",
            computed.0, stored.0
        )));
    }

    let position = SnapshotMeta {
        last_log_id: codec::decode(&applied)?,
        last_membership: codec::decode(&membership)?,
    };
    Ok(Some(LegacyState { rows, position }))
}

fn get_required(kv: &dyn KvStore, key: &[u8]) -> io::Result<Vec<u8>> {
    kv.get(key)?.ok_or_else(|| invalid(format!("{} is missing", String::from_utf8_lossy(key))))
}
