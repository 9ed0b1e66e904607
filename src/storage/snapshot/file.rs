//! Snapshot files: the whole state at one log position, in one checksummed file.
//!
//! ```text
//!  header: format, cluster, meta, rows | block of rows | … | trailer: rows, sum, length
//! ```
//! Each part is a frame of the codec. Its checksum seeds the next one, so parts cannot be swapped
//! or dropped, and the trailer's checksum stands for the whole file. A file is verified from the
//! first byte to the last before it is used. It gets its final name only when it is durable. The
//! module `snapshots` manages the directory.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use oarlock_core::image::{self, Row, RowKey};
use oarlock_core::machine::Machine;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError, FRAME_BYTES, invalid};
use crate::disk::{FileHandle, Files};
use crate::snapshot::block;
use crate::snapshot::checksum::row_hash;
use crate::types::SnapshotMeta;
use crate::util::mutex::lock;

/// Format of the file, in the header. A newer one is refused.
const FORMAT: u8 = 1;
/// Seed of the first frame.
const SEED: u32 = 0x4f53_4e41;
const KIND_HEADER: u8 = 0x48;
const KIND_BLOCK: u8 = 0x42;
const KIND_TRAILER: u8 = 0x54;
/// Rows are gathered into blocks of this size. A larger row is a block of its own.
const BLOCK_BYTES: usize = 256 * 1024;
/// Largest frame that is read. It bounds the allocation that a damaged length can cause.
const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Rows between two lines of progress in the log.
const PROGRESS_ROWS: u64 = 1_000_000;

/// Persisted at the start of the file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Header {
    format: u8,
    pub(crate) cluster_id: u128,
    pub(crate) meta: SnapshotMeta,
    pub(crate) row_count: u64,
}

impl Header {
    /// Creates the header of a snapshot with `row_count` rows.
    pub fn new(cluster_id: u128, meta: SnapshotMeta, row_count: u64) -> Self {
        Self { format: FORMAT, cluster_id, meta, row_count }
    }
}

/// Persisted at the end of the file.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Trailer {
    row_count: u64,
    /// Wrapping sum of the row hashes, as in the view.
    row_sum: u64,
    /// Bytes before the trailer.
    offset: u64,
}

fn corrupt(what: impl fmt::Display) -> io::Error {
    invalid(format!("the snapshot cannot be used: {what}"))
}

/// An error that is no sign of damage: a newer build can use the file, so it must stay in place.
fn unsupported_format(what: impl fmt::Display) -> io::Error {
    let why = format!("the snapshot was written by a newer oarlock ({what}): upgrade this node");
    io::Error::new(io::ErrorKind::Unsupported, why)
}

/// Writes one snapshot file under a temporary name. Removes the file if dropped unfinished.
pub struct SnapshotWriter {
    file: Arc<dyn FileHandle>,
    name: TempFileGuard,
    header: Header,
    offset: u64,
    chain: u32,
    block: Vec<u8>,
    rows: u64,
    sum: u64,
    started: Instant,
}

impl SnapshotWriter {
    /// Begins a file with that name.
    pub fn create(files: &Arc<dyn Files>, name: String, header: Header) -> io::Result<Self> {
        let (file, name) = create_temporary(files, name)?;
        let started = Instant::now();

        let mut writer = Self {
            file,
            name,
            header,
            offset: 0,
            chain: SEED,
            block: Vec::new(),
            rows: 0,
            sum: 0,
            started,
        };
        let header = codec::encode(&writer.header);
        writer.frame(KIND_HEADER, &header)?;
        Ok(writer)
    }

    /// Adds an encoded row. Returns true if a block was written, so that the caller can pause.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> io::Result<bool> {
        let bytes = 8 + key.len() + value.len();
        let full = !self.block.is_empty() && self.block.len() + bytes > BLOCK_BYTES;
        if full {
            self.finish_block()?;
        }
        block::push(&mut self.block, key, value)?;
        self.rows += 1;
        self.sum = self.sum.wrapping_add(row_hash(key, value));
        if self.rows.is_multiple_of(PROGRESS_ROWS) {
            let seconds = self.started.elapsed().as_secs();
            tracing::info!(rows = self.rows, of = self.header.row_count, seconds, "snapshot grows");
        }
        Ok(full)
    }

    /// Adds all rows, and ends the file.
    pub fn write_all(
        mut self,
        rows: impl Iterator<Item = (impl Serialize, impl Serialize)>,
    ) -> io::Result<SnapshotFile> {
        for (key, row) in rows {
            self.push(&codec::encode(&key), &codec::encode(&row))?;
        }
        let sum = self.sum;
        self.finish(sum)
    }

    /// Ends the file and makes it durable. Fails if number or sum of the rows is not as announced.
    pub fn finish(mut self, row_sum: u64) -> io::Result<SnapshotFile> {
        if self.rows != self.header.row_count || self.sum != row_sum {
            return Err(corrupt(format!(
                "the view holds {} rows with sum {:x}, expected {} with {row_sum:x}",
                self.rows, self.sum, self.header.row_count
            )));
        }
        if !self.block.is_empty() {
            self.finish_block()?;
        }
        let trailer = Trailer { row_count: self.rows, row_sum: self.sum, offset: self.offset };
        self.frame(KIND_TRAILER, &codec::encode(&trailer))?;
        self.file.sync()?;
        let temporary = Mutex::new(Some(self.name));
        let inner = Inner {
            file: self.file,
            header: self.header,
            len: self.offset,
            row_sum: self.sum,
            temporary,
            machine: Mutex::default(),
        };
        Ok(SnapshotFile(Arc::new(inner)))
    }

    fn finish_block(&mut self) -> io::Result<()> {
        let block = std::mem::take(&mut self.block);
        self.frame(KIND_BLOCK, &block)?;
        self.block = block;
        self.block.clear();
        Ok(())
    }

    fn frame(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(payload.len() + FRAME_BYTES);
        codec::frame(kind, self.chain, &mut bytes, |out| out.extend_from_slice(payload));
        self.chain = bytes.last_chunk().map_or(self.chain, |last| u32::from_le_bytes(*last));
        self.file.write_at(&bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(())
    }
}

/// A file name. The file is removed when this is dropped.
struct TempFileGuard {
    files: Arc<dyn Files>,
    name: String,
}

impl Drop for TempFileGuard {
    fn drop(&mut self) {
        // The file may be renamed already. If it cannot be removed, the next start does so.
        let _ = self.files.remove(&self.name);
    }
}

fn create_temporary(
    files: &Arc<dyn Files>,
    name: String,
) -> io::Result<(Arc<dyn FileHandle>, TempFileGuard)> {
    let file = files.create(&name)?;
    Ok((file, TempFileGuard { files: Arc::clone(files), name }))
}

struct Inner {
    file: Arc<dyn FileHandle>,
    header: Header,
    len: u64,
    row_sum: u64,
    /// The temporary name, removed with the last handle. `None` once the file has its final name.
    temporary: Mutex<Option<TempFileGuard>>,
    /// The machine, from [`SnapshotFile::load`] until it is used.
    machine: Mutex<Option<Machine>>,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner").field("header", &self.header).finish_non_exhaustive()
    }
}

/// A verified snapshot, open for reading. It stays readable after its name is removed.
#[derive(Debug, Clone)]
pub struct SnapshotFile(Arc<Inner>);

impl SnapshotFile {
    /// Opens and verifies a file under its final name.
    pub fn open(files: &dyn Files, name: &str, cluster_id: u128) -> io::Result<Self> {
        Self::verify(files.open(name)?, None, Some(cluster_id))
    }

    /// Verifies a file of any cluster, such as a backup.
    pub fn of_any_cluster(file: Arc<dyn FileHandle>) -> io::Result<Self> {
        Self::verify(file, None, None)
    }

    fn verify(
        file: Arc<dyn FileHandle>,
        name: Option<TempFileGuard>,
        cluster_id: Option<u128>,
    ) -> io::Result<Self> {
        let len = file.size()?;
        let mut reader = SnapshotReader::new(&*file, len)?;
        if cluster_id.is_some_and(|id| reader.header.cluster_id != id) {
            return Err(corrupt("it belongs to another cluster"));
        }
        while reader.next_row()?.is_some() {}
        let SnapshotReader { header, sum: row_sum, .. } = reader;
        let temporary = Mutex::new(name);
        let machine = Mutex::default();
        Ok(Self(Arc::new(Inner { file, header, len, row_sum, temporary, machine })))
    }

    /// Returns the metadata for openraft.
    pub fn meta(&self) -> &SnapshotMeta {
        &self.0.header.meta
    }

    /// Returns the cluster whose state the file holds.
    pub fn cluster_id(&self) -> u128 {
        self.0.header.cluster_id
    }

    /// Bytes of the file.
    pub fn bytes(&self) -> u64 {
        self.0.len
    }

    pub fn row_count(&self) -> u64 {
        self.0.header.row_count
    }

    /// Sum of the row hashes.
    pub(crate) fn row_sum(&self) -> u64 {
        self.0.row_sum
    }

    /// Fills the buffer from `offset`, for sending; blocks for a disk read.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.file.read_at(buffer, offset)
    }

    /// Returns the decoded rows in the order of the file, and verifies them again.
    pub fn rows(&self) -> io::Result<impl Iterator<Item = io::Result<(RowKey, Row)>>> {
        let mut reader = SnapshotReader::new(&*self.0.file, self.0.len)?;
        let rows = std::iter::from_fn(move || reader.next_row().transpose());
        Ok(rows.map(|row| {
            let (key, value) = row?;
            Ok((codec::decode(&key)?, codec::decode(&value)?))
        }))
    }

    /// Loads the machine in advance for the next `machine`. Fails if the rows are no state, which
    /// no checksum shows. Blocks for a read of the whole file.
    pub fn load(&self) -> io::Result<()> {
        let machine = self.machine()?;
        *lock(&self.0.machine) = Some(machine);
        Ok(())
    }

    /// Returns the machine at the position of the snapshot. Blocks for a read of the whole file, unless
    /// it was loaded.
    pub(crate) fn machine(&self) -> io::Result<Machine> {
        if let Some(machine) = lock(&self.0.machine).take() {
            return Ok(machine);
        }
        let rows = self.rows()?.collect::<io::Result<Vec<_>>>()?;
        if image::is_newer(&rows) {
            return Err(unsupported_format("its rows are not known"));
        }
        Machine::from_rows(rows).map_err(|why| corrupt(format!("its rows are no state: {}", why.0)))
    }

    /// Gives a file with a temporary name its final one. Returns false if it already has one.
    pub(crate) fn persist(&self, name: &str) -> io::Result<bool> {
        let mut held = lock(&self.0.temporary);
        let Some(temporary) = held.as_ref() else { return Ok(false) };
        temporary.files.rename(&temporary.name, name)?;
        *held = None;
        Ok(true)
    }
}

/// A row's key and its value.
pub(crate) type EncodedRow = (Vec<u8>, Vec<u8>);

/// Reads a file once, from front to back, and verifies it.
struct SnapshotReader<'a> {
    file: &'a dyn FileHandle,
    len: u64,
    header: Header,
    offset: u64,
    chain: u32,
    block: Vec<u8>,
    at: usize,
    rows: u64,
    sum: u64,
    ended: bool,
}

impl<'a> SnapshotReader<'a> {
    fn new(file: &'a dyn FileHandle, len: u64) -> io::Result<Self> {
        let (kind, payload, chain) = read_frame(file, len, 0, SEED)?;
        if kind != KIND_HEADER {
            return Err(corrupt("it does not begin like one"));
        }
        let header: Header = codec::decode(&payload)?;
        if header.format != FORMAT {
            return Err(unsupported_format(format!("format {} is not known", header.format)));
        }
        let offset = (payload.len() + FRAME_BYTES) as u64;
        let block = Vec::new();
        Ok(Self { file, len, header, offset, chain, block, at: 0, rows: 0, sum: 0, ended: false })
    }

    /// Returns the next row, or `None` after it has read and checked the trailer.
    fn next_row(&mut self) -> io::Result<Option<EncodedRow>> {
        if self.at == self.block.len() {
            if self.ended {
                return Ok(None);
            }
            let begin = self.offset;
            let (kind, payload, chain) = read_frame(self.file, self.len, begin, self.chain)?;
            self.offset += (payload.len() + FRAME_BYTES) as u64;
            self.chain = chain;
            if kind == KIND_TRAILER {
                self.ended = true;
                return self.check_end(&payload, begin).map(|()| None);
            }
            if kind != KIND_BLOCK || payload.is_empty() {
                return Err(corrupt("a part of it is something else"));
            }
            (self.block, self.at) = (payload, 0);
        }
        let mut rest = &self.block[self.at..];
        let (key, value) = block::take(&mut rest).map_err(corrupt)?;
        self.at = self.block.len() - rest.len();
        self.rows += 1;
        self.sum = self.sum.wrapping_add(row_hash(key, value));
        Ok(Some((key.to_vec(), value.to_vec())))
    }

    fn check_end(&self, payload: &[u8], begin: u64) -> io::Result<()> {
        let written: Trailer = codec::decode(payload)?;
        let found = Trailer { row_count: self.rows, row_sum: self.sum, offset: begin };
        if written != found || self.rows != self.header.row_count || self.offset != self.len {
            return Err(corrupt("it does not add up"));
        }
        Ok(())
    }
}

fn read_frame(
    file: &dyn FileHandle,
    len: u64,
    offset: u64,
    seed: u32,
) -> io::Result<(u8, Vec<u8>, u32)> {
    let left = usize::try_from(len.saturating_sub(offset)).unwrap_or(usize::MAX);
    if left < FRAME_BYTES {
        return Err(corrupt("it is cut short"));
    }
    let mut start = [0; 6];
    file.read_at(&mut start, offset)?;
    let length = u32::from_le_bytes([start[2], start[3], start[4], start[5]]) as usize;
    if length > FRAME_BYTES_MAX || length + FRAME_BYTES > left {
        return Err(corrupt("it is cut short, or a length is damaged"));
    }
    let mut bytes = vec![0; length + FRAME_BYTES];
    file.read_at(&mut bytes, offset)?;
    let frame = codec::parse(&bytes, seed).map_err(|error| match error {
        CodecError::Version(version) => {
            unsupported_format(format!("format {version} is not known"))
        }
        CodecError::Short | CodecError::Checksum | CodecError::Payload(_) => {
            corrupt(format!("at {offset}: {error}"))
        }
    })?;
    let kind = frame.kind;
    let checksum = frame.checksum;
    bytes.truncate(bytes.len() - 4);
    bytes.drain(..6);
    Ok((kind, bytes, checksum))
}

/// Receives a snapshot from a peer in pieces. Removes the file if dropped unfinished.
pub struct SnapshotReceiver {
    file: Arc<dyn FileHandle>,
    name: TempFileGuard,
    cluster_id: u128,
    written: u64,
}

impl SnapshotReceiver {
    pub(crate) fn create(
        files: &Arc<dyn Files>,
        name: String,
        cluster_id: u128,
    ) -> io::Result<Self> {
        let (file, name) = create_temporary(files, name)?;
        Ok(Self { file, name, cluster_id, written: 0 })
    }

    /// Returns the bytes received so far, which is the offset of the next piece.
    pub fn bytes(&self) -> u64 {
        self.written
    }

    /// Appends the next piece. Blocks for a disk write.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, self.written)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Makes the file durable and verifies all of it. Blocks for a read of the whole file.
    pub fn finish(self) -> io::Result<SnapshotFile> {
        self.file.sync()?;
        SnapshotFile::verify(self.file, Some(self.name), Some(self.cluster_id))
    }
}
