//! The applied state on disk: a view that may be lost at any time.
//!
//! ```text
//!  b<number>    a block of changed rows; of several versions of a row the one in the latest block counts
//!  meta/record  the newest log position, the number of the blocks that belong to it, count and sum of their rows
//! ```
//! Blocks are only ever added, because an item costs sled about as much as a block of fifty rows. When old versions
//! prevail, the writer begins a new view. Blocks without a record count for nothing: a crash in the middle of many rows
//! leaves the position before.
//!
//! Nothing is ever acknowledged because of a write here. After a power loss the view may be old, torn
//! or gone, and [`StateStore::load`] detects it.

pub(crate) mod flusher_thread;
pub(crate) mod generations;
pub(crate) mod kv;
mod legacy_format;
pub(crate) mod memory_kv;
pub(crate) mod sled_kv;
pub(crate) mod watchdog;

use std::io;
use std::time::Instant;

use oarlock_core::image::ROW_VERSION;
use oarlock_core::machine::Machine;
use serde::{Deserialize, Serialize};

use crate::codec::{self, invalid};
use crate::snapshot::checksum::RowChecksum;
use crate::snapshot::{EncodedRow, block};
use crate::state_store::kv::{KvStore, KvWrite, VisitFn};
use crate::types::SnapshotMeta;

/// First byte of a block's key. Its number follows, the highest byte first. All other keys begin with `meta/`.
const BLOCK: u8 = b'b';
const CHECKPOINT_KEY: &[u8] = b"meta/record";
const KIND: u8 = 0x56;
const SEED: u32 = 0x5649_4557;
/// Bytes of rows after which a block ends. sled keeps up to 17 items in a page, and a page of more than 128 KiB in a file
/// of its own.
const BLOCK_BYTES: usize = 5 * 1024;
/// Maximum number of blocks in one write. sled frees nothing that a write replaces before it ends.
const WRITTEN_BLOCKS_MAX: usize = 12;
/// Old versions that a view may have beside as many as there are rows.
const OLD_VERSIONS_MAX: u64 = 1_000;

/// Receives the number of a block, and the key and the value of a row in it.
type VisitVersionFn<'a> = dyn FnMut(u64, &[u8], &[u8]) -> io::Result<()> + 'a;

/// Persisted with each log position.
#[derive(Debug, Serialize, Deserialize)]
struct Checkpoint {
    /// Members compare the sums of their rows, so a view has rows of one version only.
    row_version: u8,
    cluster_id: u128,
    position: SnapshotMeta,
    /// Number of the block after the last one.
    blocks: u64,
    row_count: u64,
    row_sum: u64,
}

pub(crate) struct StateStore {
    pub(crate) name: String,
    kv: Box<dyn KvStore>,
    cluster_id: u128,
    sum: RowChecksum,
    /// Number of the next block.
    blocks: u64,
    /// Versions of rows in all blocks.
    versions: u64,
    /// Log position of the rows.
    pub(crate) position: SnapshotMeta,
}

impl StateStore {
    /// Begins a view without rows, in an empty tree. It has no log position yet.
    pub(crate) fn create(name: String, kv: Box<dyn KvStore>, cluster_id: u128) -> io::Result<Self> {
        kv.write(vec![legacy_format::unfinished()])?;
        Ok(Self::new(name, kv, cluster_id))
    }

    fn new(name: String, kv: Box<dyn KvStore>, cluster_id: u128) -> Self {
        let position = SnapshotMeta::default();
        Self { name, kv, cluster_id, sum: RowChecksum::default(), blocks: 0, versions: 0, position }
    }

    /// Reads all of an existing view. Any inconsistency is an error. Returns `None` if the view has no log position
    /// yet: then it is incomplete, but not damaged.
    pub(crate) fn load(
        name: String,
        kv: Box<dyn KvStore>,
        cluster_id: u128,
    ) -> io::Result<Option<(Self, Machine)>> {
        let mut store = Self::new(name, kv, cluster_id);
        if let Some(checkpoint) = store.kv.get(CHECKPOINT_KEY)? {
            store.read(&checkpoint)?;
        } else {
            let Some(old) = legacy_format::read(&*store.kv, cluster_id)? else { return Ok(None) };
            store.write(old.rows.into_iter().map(Ok), Some(&old.position), |_| {})?;
            store.kv.write(vec![legacy_format::unfinished()])?;
            // The old items remain until a new view begins.
            store.versions = u64::MAX;
        }
        let mut rows = Vec::new();
        store.for_each_row(&mut |key, value| {
            rows.push((codec::decode(key)?, codec::decode(value)?));
            Ok(())
        })?;
        let machine = Machine::from_rows(rows)
            .map_err(|bad| invalid(format!("the rows are no state: {}", bad.0)))?;
        Ok(Some((store, machine)))
    }

    /// Reads the blocks, and compares them with the record.
    fn read(&mut self, checkpoint: &[u8]) -> io::Result<()> {
        let frame = codec::parse(checkpoint, SEED)?;
        let checkpoint: Checkpoint = codec::decode(frame.payload)?;
        if checkpoint.row_version != ROW_VERSION {
            return Err(invalid("its rows have another version"));
        }
        if checkpoint.cluster_id != self.cluster_id {
            return Err(invalid("it belongs to another cluster"));
        }
        let mut sum = RowChecksum::default();
        let mut versions = 0;
        self.blocks = checkpoint.blocks;
        self.for_each_version(&mut |number, key, value| {
            sum.set(key, value, number);
            versions += 1;
            Ok(())
        })?;
        let found = (sum.count(), sum.sum);
        let written = (checkpoint.row_count, checkpoint.row_sum);
        if found != written {
            let why = format!("its rows do not add up: {found:?}, written {written:?}");
            return Err(invalid(why));
        }
        (self.sum, self.versions, self.position) = (sum, versions, checkpoint.position);
        Ok(())
    }

    /// Writes changed rows in steps; a row without a value is removed. With a position, the view then is the state at
    /// that position. Calls `between` after each step but the last with the time at which it began. After an error the
    /// view cannot be used.
    pub(crate) fn write(
        &mut self,
        rows: impl Iterator<Item = io::Result<EncodedRow>>,
        position: Option<&SnapshotMeta>,
        mut between: impl FnMut(Instant),
    ) -> io::Result<()> {
        let mut started = Instant::now();
        let mut blocks = Vec::new();
        let mut block = Vec::new();
        for row in rows {
            let (key, value) = row?;
            if block.len() >= BLOCK_BYTES {
                blocks.push(self.finish_block(&mut block));
            }
            if blocks.len() == WRITTEN_BLOCKS_MAX {
                self.kv.write(std::mem::take(&mut blocks))?;
                between(started);
                started = Instant::now();
            }
            self.sum.set(&key, &value, self.blocks);
            self.versions = self.versions.saturating_add(1);
            block::push(&mut block, &key, &value)?;
        }
        if !block.is_empty() {
            blocks.push(self.finish_block(&mut block));
        }
        if let Some(position) = position {
            self.position = position.clone();
            blocks.push((CHECKPOINT_KEY.to_vec(), Some(self.checkpoint())));
        }
        self.kv.write(blocks)
    }

    fn finish_block(&mut self, block: &mut Vec<u8>) -> KvWrite {
        let mut key = vec![BLOCK];
        key.extend_from_slice(&self.blocks.to_be_bytes());
        self.blocks += 1;
        (key, Some(std::mem::take(block)))
    }

    fn checkpoint(&self) -> Vec<u8> {
        let checkpoint = Checkpoint {
            row_version: ROW_VERSION,
            cluster_id: self.cluster_id,
            position: self.position.clone(),
            blocks: self.blocks,
            row_count: self.row_count(),
            row_sum: self.row_sum(),
        };
        let mut bytes = Vec::new();
        codec::frame(KIND, SEED, &mut bytes, |out| codec::encode_into(&checkpoint, out));
        bytes
    }

    pub(crate) fn row_count(&self) -> u64 {
        self.sum.count()
    }

    /// Sum of the row hashes.
    pub(crate) fn row_sum(&self) -> u64 {
        self.sum.sum
    }

    /// Whether more than half of it are old versions of rows.
    pub(crate) fn needs_compaction(&self) -> bool {
        self.versions > 2 * self.row_count() + OLD_VERSIONS_MAX
    }

    /// Calls `each` with every encoded row until it fails.
    pub(crate) fn for_each_row(&self, each: &mut VisitFn<'_>) -> io::Result<()> {
        self.for_each_version(&mut |number, key, value| {
            if self.sum.is_latest(key, number) { each(key, value) } else { Ok(()) }
        })
    }

    /// Calls `each` with every version of every row, the older ones first, and the number of its block.
    fn for_each_version(&self, each: &mut VisitVersionFn<'_>) -> io::Result<()> {
        self.kv.for_each(&mut |key, mut block| {
            let Some((&BLOCK, number)) = key.split_first() else { return Ok(()) };
            let bytes = number.try_into().map_err(|_| invalid("a block has no number"))?;
            let number = u64::from_be_bytes(bytes);
            // Those of a write that was cut off are replaced one by one.
            while number < self.blocks && !block.is_empty() {
                let (key, value) = block::take(&mut block)?;
                each(number, key, value)?;
            }
            Ok(())
        })
    }

    /// Makes everything durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.kv.sync()
    }

    /// Removes a block.
    #[cfg(test)]
    pub(crate) fn corrupt(&self) {
        let first = [&[BLOCK], &0_u64.to_be_bytes()[..]].concat();
        self.kv.write(vec![(first, None)]).expect("removed");
    }
}
