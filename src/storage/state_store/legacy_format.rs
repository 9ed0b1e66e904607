//! Views of builds up to behaviour level 5: an item for each row. They are read once, at the first start of this build.

use std::io;

use oarlock_core::image::ROW_VERSION;

use crate::codec::{self, invalid};
use crate::snapshot::EncodedRow;
use crate::snapshot::checksum::{RowChecksum, hash};
use crate::state_store::kv::{KvStore, KvWrite};
use crate::types::SnapshotMeta;

/// Version of the rows as well.
const FORMAT: u8 = 1;
/// First byte of a row's key.
const ROW: u8 = b'r';
const META_FORMAT: &[u8] = b"meta/format";
const META_CLUSTER: &[u8] = b"meta/cluster";
const META_APPLIED: &[u8] = b"meta/last_applied";
const META_MEMBERSHIP: &[u8] = b"meta/membership";
const META_CHECKSUM: &[u8] = b"meta/checksum";
/// Exists while rows have been written and their position has not.
const META_UNFINISHED: &[u8] = b"meta/unfinished";

/// A verified view.
pub(crate) struct LegacyState {
    pub(crate) rows: Vec<EncodedRow>,
    pub(crate) position: SnapshotMeta,
}

/// Returns a mark for the views of this build, so that an earlier one which finds them takes them for incomplete, and
/// not for damaged.
pub(crate) fn unfinished() -> KvWrite {
    (META_UNFINISHED.to_vec(), Some(Vec::new()))
}

/// Reads a view. Any inconsistency is an error. Returns `None` if it is unfinished.
pub(crate) fn read(kv: &dyn KvStore, cluster_id: u128) -> io::Result<Option<LegacyState>> {
    if kv.get(META_UNFINISHED)?.is_some() {
        return Ok(None);
    }
    let mut sum = RowChecksum::default();
    let mut rows = Vec::new();
    kv.for_each(&mut |key, value| {
        if let Some((&ROW, name)) = key.split_first() {
            sum.set(name, value, 0);
            rows.push((name.to_vec(), value.to_vec()));
        }
        Ok(())
    })?;
    let get = |key: &[u8]| -> io::Result<Vec<u8>> {
        let name = String::from_utf8_lossy(key);
        kv.get(key)?.ok_or_else(|| invalid(format!("{name} is missing")))
    };
    if get(META_FORMAT)? != [FORMAT] || ROW_VERSION != FORMAT {
        return Err(invalid("its format is another one"));
    }
    if get(META_CLUSTER)? != cluster_id.to_le_bytes() {
        return Err(invalid("it belongs to another cluster"));
    }
    let applied = get(META_APPLIED)?;
    let membership = get(META_MEMBERSHIP)?;
    let written: (u64, u64, u64) = codec::decode(&get(META_CHECKSUM)?)?;
    let found = (sum.count(), sum.sum, hash(&[&applied, &membership]));
    if written != found {
        let why = format!("its rows do not add up: {found:?}, written {written:?}");
        return Err(invalid(why));
    }
    let position = SnapshotMeta {
        last_log_id: codec::decode(&applied)?,
        last_membership: codec::decode(&membership)?,
    };
    Ok(Some(LegacyState { rows, position }))
}
