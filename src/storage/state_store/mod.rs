//! The state store: a copy of the state machine's rows in sled. Log messages and metrics call it
//! the *view*.
//!
//! The store lets a node restart without replaying the log from the last snapshot, and lets the
//! flusher write a snapshot without locking the in-memory state. No acknowledgement depends on it.
//! After a power loss it may be outdated, torn or missing; [`StateStore::load`] detects this, and
//! the node rebuilds it.
//!
//! # Layout
//!
//! One sled item per row would cost 5 to 17 µs per row, depending on the size of the tree. A block of
//! fifty rows costs 30 µs. Large writes also delay the log's syncs, from 0.4 ms to 6 ms.
//!
//! ```text
//!  b<number>        a compressed block of changed rows; an empty value marks a deleted row
//!  meta/checkpoint  the log position, number of blocks, row count and checksum
//! ```
//!
//! Storing one item in sled costs about as much as storing a block of fifty rows. Changed rows are
//! therefore appended in blocks and never updated in place. If a row occurs in multiple blocks, the
//! version in the highest block is the current one.
//!
//! # Compaction
//!
//! Obsolete versions take disk space, and slow down every start and every snapshot. When they have
//! more bytes than the live rows, the flusher writes a snapshot and creates a new store from it.
//!
//! # Checkpoints
//!
//! The changes between two log positions can span many writes, and the last of them includes the
//! checkpoint. Loading ignores all blocks beyond the count in the checkpoint, so a crash in the
//! middle leaves the store at its previous position.
//!
//! # Submodules
//!
//! [`kv`] defines the key-value interface, which [`sled_kv`] and [`memory_kv`] implement.
//! [`watchdog`] protects the flusher against hangs in sled. [`generations`] manages the directory
//! of current and quarantined stores. [`compression`] defines the stored form of a block, and
//! `legacy_format` reads the stores of older releases.

pub(crate) mod compression;
pub(crate) mod flusher_thread;
pub(crate) mod generations;
pub(crate) mod kv;
mod legacy_format;
pub(crate) mod memory_kv;
pub(crate) mod sled_kv;
pub(crate) mod watchdog;

use std::io;
use std::time::Instant;

use oarlock_core::machine::Machine;
use oarlock_core::snapshot::ROW_VERSION;
use serde::{Deserialize, Serialize};

use crate::codec::{self, invalid};
use crate::snapshot::checksum::RowChecksum;
use crate::snapshot::{EncodedRow, block};
use crate::state_store::kv::{KvStore, KvWrite, VisitFn};
use crate::types::SnapshotMeta;

/// First byte of a block's key, followed by the block number in big-endian order. All other keys
/// start with `meta/`.
const BLOCK: u8 = b'b';
const CHECKPOINT_KEY: &[u8] = b"meta/checkpoint";
const KIND: u8 = 0x56;
const SEED: u32 = 0x5649_4557;
/// Target size of a block. sled keeps up to 17 items in a page and moves pages over 128 KiB to
/// separate files; this size keeps pages below that limit.
const BLOCK_BYTES: usize = 5 * 1024;
/// Maximum number of blocks in one sled batch. sled frees no replaced memory until a batch
/// completes.
const WRITTEN_BLOCKS_MAX: usize = 12;

/// A callback that receives a block number and the key and value of a row in that block.
type VisitVersionFn<'a> = dyn FnMut(u64, &[u8], &[u8]) -> io::Result<()> + 'a;

/// Describes the state of the store at one log position. Persisted under `CHECKPOINT_KEY`.
#[derive(Debug, Serialize, Deserialize)]
struct Checkpoint {
    /// The encoding version of the rows. Members compare their row checksums, so a store must not
    /// mix versions.
    row_version: u8,
    cluster_id: u128,
    position: SnapshotMeta,
    /// Number of blocks that belong to this checkpoint.
    blocks: u64,
    row_count: u64,
    row_sum: u64,
}

/// An open state store: the persisted rows of the state machine, and an in-memory checksum that
/// also locates the latest version of each row.
pub(crate) struct StateStore {
    pub(crate) name: String,
    kv: Box<dyn KvStore>,
    cluster_id: u128,
    checksum: RowChecksum,
    /// Number of the next block.
    blocks: u64,
    /// Uncompressed size of all row versions, including obsolete ones and deletions.
    version_bytes: u64,
    /// Log position of the last checkpoint.
    pub(crate) position: SnapshotMeta,
}

impl StateStore {
    /// Initializes a store in an empty `kv`. The store has no checkpoint yet.
    pub(crate) fn create(name: String, kv: Box<dyn KvStore>, cluster_id: u128) -> io::Result<Self> {
        kv.write(vec![legacy_format::unfinished()])?;
        Ok(Self::new(name, kv, cluster_id))
    }

    fn new(name: String, kv: Box<dyn KvStore>, cluster_id: u128) -> Self {
        let position = SnapshotMeta::default();
        Self {
            name,
            kv,
            cluster_id,
            checksum: RowChecksum::default(),
            blocks: 0,
            version_bytes: 0,
            position,
        }
    }

    /// Verifies an existing store and rebuilds the state machine from its rows. A store in the
    /// legacy format is converted in place.
    ///
    /// Returns `None` if the store has no checkpoint, which means that it is incomplete but not
    /// corrupt. Any inconsistency is an error.
    pub(crate) fn load(
        name: String,
        kv: Box<dyn KvStore>,
        cluster_id: u128,
    ) -> io::Result<Option<(Self, Machine)>> {
        let mut store = Self::new(name, kv, cluster_id);
        // One older release stored the checkpoint under another key.
        legacy_format::move_checkpoint(&*store.kv)?;

        if let Some(checkpoint) = store.kv.get(CHECKPOINT_KEY)? {
            store.read(&checkpoint)?;
        } else {
            // Without a checkpoint, the store is either incomplete or in the legacy format. An
            // incomplete one carries the legacy "unfinished" marker, for which `read` returns
            // `None`.
            let Some(legacy) = legacy_format::read(&*store.kv, cluster_id)? else {
                return Ok(None);
            };
            let no_throttle = |_| {};
            store.write(legacy.rows.into_iter().map(Ok), Some(&legacy.position), no_throttle)?;
            // After a downgrade, the marker makes the older release rebuild the store.
            store.kv.write(vec![legacy_format::unfinished()])?;
            // The legacy items stay in sled. A huge size forces a compaction, which drops them.
            store.version_bytes = u64::MAX;
        }

        let mut rows = Vec::new();
        store.for_each_row(&mut |key, value| {
            rows.push((codec::decode(key)?, codec::decode(value)?));
            Ok(())
        })?;
        let machine = Machine::from_rows(rows)
            .map_err(|error| invalid(format!("invalid rows: {}", error.0)))?;
        Ok(Some((store, machine)))
    }

    /// Reads all blocks and verifies them against the encoded checkpoint.
    fn read(&mut self, encoded_checkpoint: &[u8]) -> io::Result<()> {
        let frame = codec::parse(encoded_checkpoint, SEED)?;
        let checkpoint: Checkpoint = codec::decode(frame.payload)?;
        if checkpoint.row_version != ROW_VERSION {
            return Err(invalid("unsupported row version"));
        }
        if checkpoint.cluster_id != self.cluster_id {
            return Err(invalid("it belongs to a different cluster"));
        }

        // The scan skips all blocks beyond this count, which were written after the checkpoint.
        self.blocks = checkpoint.blocks;
        // A changed row is appended to a later block, so it can have several versions. The checksum
        // covers the latest ones, and the size of all versions decides when to compact.
        let mut checksum = RowChecksum::default();
        let mut version_bytes = 0;
        self.for_each_version(&mut |block_number, key, value| {
            checksum.set(key, value, block_number);
            version_bytes += block::row_bytes(key, value) as u64;
            Ok(())
        })?;
        if checksum.count() != checkpoint.row_count || checksum.sum != checkpoint.row_sum {
            return Err(invalid(format!(
                "row checksum mismatch: found {} rows, expected {}",
                checksum.count(),
                checkpoint.row_count
            )));
        }

        self.checksum = checksum;
        self.version_bytes = version_bytes;
        self.position = checkpoint.position;
        Ok(())
    }

    /// Appends changed rows. A row with an empty value is deleted. If `position` is given, also
    /// writes a checkpoint, and the store must then equal the state at that position.
    ///
    /// The rows are written in chunks of `WRITTEN_BLOCKS_MAX` blocks. After each chunk except the
    /// last, `after_chunk` is called with the chunk's start time, so that the caller can throttle.
    /// After an error the store must be discarded.
    pub(crate) fn write(
        &mut self,
        rows: impl Iterator<Item = io::Result<EncodedRow>>,
        position: Option<&SnapshotMeta>,
        mut after_chunk: impl FnMut(Instant),
    ) -> io::Result<()> {
        let mut chunk_started = Instant::now();
        let mut chunk = Vec::new();
        let mut block = Vec::new();
        for row in rows {
            let (key, value) = row?;
            if block.len() >= BLOCK_BYTES {
                chunk.push(self.finish_block(&mut block));
            }
            if chunk.len() == WRITTEN_BLOCKS_MAX {
                self.kv.write(std::mem::take(&mut chunk))?;
                after_chunk(chunk_started);
                chunk_started = Instant::now();
            }

            // The checksum also records which block has the latest version of each row, so that
            // reads can skip the older versions. `blocks` is the number that the current block will
            // get.
            self.checksum.set(&key, &value, self.blocks);
            let row_bytes = block::row_bytes(&key, &value) as u64;
            self.version_bytes = self.version_bytes.saturating_add(row_bytes);
            block::push(&mut block, &key, &value)?;
        }

        // The checkpoint is in the last write, so that it never precedes a block that it covers.
        if !block.is_empty() {
            chunk.push(self.finish_block(&mut block));
        }
        if let Some(position) = position {
            self.position = position.clone();
            chunk.push((CHECKPOINT_KEY.to_vec(), Some(self.checkpoint())));
        }
        self.kv.write(chunk)
    }

    fn finish_block(&mut self, block: &mut Vec<u8>) -> KvWrite {
        let mut key = vec![BLOCK];
        key.extend_from_slice(&self.blocks.to_be_bytes());
        self.blocks += 1;
        let stored = compression::compress(block);
        block.clear();
        (key, Some(stored))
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
        codec::encode_framed(KIND, SEED, &checkpoint)
    }

    pub(crate) fn row_count(&self) -> u64 {
        self.checksum.count()
    }

    /// Returns the checksum of the live rows.
    pub(crate) fn row_sum(&self) -> u64 {
        self.checksum.sum
    }

    /// Returns whether the obsolete row versions exceed the live rows by more than `allowed_bytes`.
    pub(crate) fn needs_compaction(&self, allowed_bytes: u64) -> bool {
        let live_bytes = self.checksum.bytes;
        self.version_bytes - live_bytes > live_bytes + allowed_bytes
    }

    /// Calls `visit` with the latest version of every row. Stops at the first error.
    pub(crate) fn for_each_row(&self, visit: &mut VisitFn<'_>) -> io::Result<()> {
        self.for_each_version(&mut |block_number, key, value| {
            if self.checksum.is_latest(key, block_number) { visit(key, value) } else { Ok(()) }
        })
    }

    /// Calls `visit` with every version of every row and its block number, oldest first.
    fn for_each_version(&self, visit: &mut VisitVersionFn<'_>) -> io::Result<()> {
        self.kv.for_each(&mut |item_key, stored| {
            // All other items are metadata or legacy rows.
            let Some((&BLOCK, suffix)) = item_key.split_first() else { return Ok(()) };
            let suffix = suffix.try_into().map_err(|_| invalid("a block has an invalid key"))?;
            let block_number = u64::from_be_bytes(suffix);
            // Skip blocks left by an interrupted flush. Later writes overwrite them.
            if block_number >= self.blocks {
                return Ok(());
            }

            let block = compression::decompress(stored)?;
            let mut rest = &*block;
            while !rest.is_empty() {
                let (key, value) = block::take(&mut rest)?;
                visit(block_number, key, value)?;
            }
            Ok(())
        })
    }

    /// Makes everything durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.kv.sync()
    }

    /// Corrupts the store by deleting its first block.
    #[cfg(test)]
    pub(crate) fn corrupt(&self) {
        let first = [&[BLOCK], &0_u64.to_be_bytes()[..]].concat();
        self.kv.write(vec![(first, None)]).expect("removed");
    }
}
