//! The file system interface that the log and the snapshots are built on.
//!
//! Whether data survives a crash depends on the exact order of writes, fsyncs and renames. All of
//! these operations go through two traits, [`Files`] for a directory and [`FileHandle`] for a file,
//! so that a test can fail or crash at each one. [`Disk`] implements them for a real directory, and
//! [`MemoryFiles`](crate::testing::MemoryFiles) simulates a disk that can lose power.
//!
//! # Durability contract
//!
//! - Written data is durable after [`FileHandle::sync`].
//! - Creating, renaming or removing a file is durable after [`Files::sync_dir`]. Syncing a file
//!   does not persist its name.
//! - Until then, a crash can keep any subset of the changes.
//!
//! [`replace`] and [`preallocate`] combine these operations into crash-safe sequences.
//!
//! # Full disks
//!
//! `ErrorKind::StorageFull` is the only error that callers treat as temporary. An exceeded quota is
//! mapped to it. The [`reserve`] sets space aside in advance, so that the log can still create a
//! segment when another program has filled the disk.
//!
//! This module also contains the [`DirectoryLock`], which prevents two processes from using one
//! data directory.

pub mod directory;
// Also compiled for the unit tests, so that the module's own tests need no second build.
#[cfg(any(test, feature = "proof"))]
#[cfg_attr(not(feature = "proof"), expect(dead_code, reason = "only its own tests use it"))]
pub mod faults;
pub mod reserve;

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An open log or snapshot file with positional reads and writes. It is a trait so that tests can
/// substitute a simulated disk.
pub trait FileHandle: Send + Sync {
    /// Writes all bytes at the offset.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Fills the buffer from `offset`. Reaching the end of the file first is an error.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Returns the length of the file in bytes.
    fn size(&self) -> io::Result<u64>;
    /// Makes all written data durable.
    fn sync(&self) -> io::Result<()>;
}

/// A flat directory of files. See the module documentation for the durability contract.
pub trait Files: Send + Sync {
    /// Returns the names in the directory, sorted.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn FileHandle>>;
    /// Creates an empty file, which must not exist. Its name is durable after the next
    /// [`Files::sync_dir`].
    fn create(&self, name: &str) -> io::Result<Arc<dyn FileHandle>>;
    /// Renames a file, replacing any existing file named `to`. Durable after the next
    /// [`Files::sync_dir`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. Durable after the next [`Files::sync_dir`].
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes all previous creations, renames and removals durable.
    fn sync_dir(&self) -> io::Result<()>;
    /// Releases the disk reserve, if this directory has one. Returns whether space was freed.
    fn release_reserve(&self) -> io::Result<bool> {
        Ok(false)
    }
}

/// Size of each write when a file is filled with zeros.
///
/// Linux caches a write in a single folio of the write's size, and every later small write and
/// fsync visits all blocks of its folio. With writes of 1 MiB, that costs 20 % of the log writer's
/// CPU time.
const ZEROS_BYTES: u64 = 16 * 1024;

/// Creates a file of `size` zero bytes, and makes its contents and its name durable. The file must
/// not exist. If the disk is full, releases the reserve and retries once.
pub fn preallocate(files: &dyn Files, name: &str, size: u64) -> io::Result<Arc<dyn FileHandle>> {
    match fill_with_zeros(files, name, size) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull && files.release_reserve()? => {
            if_exists(files.remove(name))?;
            fill_with_zeros(files, name, size)
        }
        result => result,
    }
}

fn fill_with_zeros(files: &dyn Files, name: &str, size: u64) -> io::Result<Arc<dyn FileHandle>> {
    let file = files.create(name)?;

    // Write real zeros instead of a sparse file, so that later fsyncs need not allocate blocks.
    let zeros = vec![0; usize::try_from(size.min(ZEROS_BYTES)).unwrap_or(0)];
    let mut offset = 0;
    while offset < size {
        let length = (size - offset).min(zeros.len() as u64);
        file.write_at(&zeros[..usize::try_from(length).unwrap_or(0)], offset)?;
        offset += length;
    }

    file.sync()?;
    files.sync_dir()?;
    Ok(file)
}

/// Maps a `NotFound` error to `Ok(None)`.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Maps `QuotaExceeded` to `StorageFull`. In both cases a later retry may succeed.
pub fn quota_as_full(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::QuotaExceeded => io::Error::new(io::ErrorKind::StorageFull, error),
        _ => error,
    }
}

/// See [`Files::release_reserve`].
pub(crate) type ReleaseReserveFn = Box<dyn Fn() -> io::Result<bool> + Send + Sync>;

/// The production implementation of [`Files`]: a real directory in which a node stores files such
/// as its Raft log and snapshots.
pub struct Disk {
    pub(crate) dir: PathBuf,
    pub(crate) release_reserve: Option<ReleaseReserveFn>,
}

impl Disk {
    /// Opens the directory, creating it if necessary.
    pub fn open(dir: &Path) -> io::Result<Self> {
        create_dir(dir)?;
        Ok(Self { dir: dir.to_owned(), release_reserve: None })
    }
}

impl FileHandle for File {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset).map_err(quota_as_full)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(bytes, offset)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data().map_err(quota_as_full)
    }
}

impl Files for Disk {
    fn list(&self) -> io::Result<Vec<String>> {
        names(&self.dir)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        let file = OpenOptions::new().read(true).write(true).open(self.dir.join(name))?;
        Ok(Arc::new(file))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        let path = self.dir.join(name);
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path);
        Ok(Arc::new(file.map_err(quota_as_full)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to)).map_err(quota_as_full)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        sync_directory(&self.dir)
    }

    fn release_reserve(&self) -> io::Result<bool> {
        match &self.release_reserve {
            Some(release_reserve) => release_reserve(),
            None => Ok(false),
        }
    }
}

/// A real directory that rejects all modifications. Used to read the data of a stopped node, which
/// may be on a read-only mount.
pub struct ReadOnly(pub PathBuf);

impl ReadOnly {
    fn read_only_error<T>(&self) -> io::Result<T> {
        let message = format!("{} is open read-only", self.0.display());
        Err(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, message))
    }
}

impl Files for ReadOnly {
    fn list(&self) -> io::Result<Vec<String>> {
        names(&self.0)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn FileHandle>> {
        Ok(Arc::new(File::open(self.0.join(name))?))
    }

    fn create(&self, _name: &str) -> io::Result<Arc<dyn FileHandle>> {
        self.read_only_error()
    }

    fn rename(&self, _from: &str, _to: &str) -> io::Result<()> {
        self.read_only_error()
    }

    fn remove(&self, _name: &str) -> io::Result<()> {
        self.read_only_error()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.read_only_error()
    }
}

/// Returns the names in a directory, sorted.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Creates a directory and its missing parents, and fsyncs their entries. Otherwise a crash could
/// lose the directory together with the synced files in it.
///
/// New directories get mode 0700, because the log contains lease ids, which are secrets. An
/// existing directory keeps its mode.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    // Only before the creation is it known which directories are missing.
    let parents = unsynced_parents(dir);
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;

    for parent in parents {
        match sync_directory(&parent) {
            // The parent belongs to another user, who also created the directory in it.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            result => result?,
        }
    }
    Ok(())
}

/// Fsyncs a directory. Some file systems cannot, and report only "Invalid argument", so the error
/// names the operation and the path.
pub(crate) fn sync_directory(dir: &Path) -> io::Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| {
        let message = format!("fsync of the directory {} failed: {error}", dir.display());
        io::Error::new(error.kind(), message)
    })
}

/// Returns the directories to fsync after `dir` is created: the parent of each missing directory.
/// The parent of `dir` is always included, because an earlier process may have created `dir` and
/// crashed before the fsync.
fn unsynced_parents(dir: &Path) -> Vec<PathBuf> {
    let mut parents = Vec::new();
    for child in dir.ancestors() {
        let Some(parent) = child.parent() else { break };
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        parents.push(parent.to_owned());
        if parent.exists() {
            break;
        }
    }
    parents
}

/// An advisory lock on the `LOCK` file of a data directory. It is released on drop, and by the
/// kernel if the process crashes.
pub struct DirectoryLock {
    _file: File,
}

impl DirectoryLock {
    /// Acquires the lock exclusively. Fails if another process holds it.
    pub fn take(dir: &Path) -> io::Result<Self> {
        create_dir(dir)?;
        let path = dir.join("LOCK");
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|error| with_ownership_hint(&path, error))?;
        // If root creates the file, give it to the directory's owner, so that the service can open
        // it later. Best effort: the service may run as the current user, and some file systems do
        // not support ownership.
        let _ = inherit_owner(&path);
        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(std::fs::TryLockError::WouldBlock) => Err(io::Error::other(format!(
                "another oarlock process is using {}; stop it, or give this node a different data \
                 directory",
                dir.display()
            ))),
            Err(std::fs::TryLockError::Error(error)) => Err(error),
        }
    }

    /// Acquires the lock in shared mode, so that a stopped node cannot start while its directory is
    /// being read. Fails if the node is running.
    ///
    /// Writes nothing. A directory without a `LOCK` file is a copy and needs no lock, so `None` is
    /// returned.
    pub(crate) fn take_shared(dir: &Path) -> io::Result<Option<Self>> {
        let Some(file) = if_exists(File::open(dir.join("LOCK")))? else { return Ok(None) };
        match file.try_lock_shared() {
            Ok(()) => Ok(Some(Self { _file: file })),
            Err(std::fs::TryLockError::WouldBlock) => Err(io::Error::other(
                "its node is still running; stop it and all other nodes of its cluster first",
            )),
            Err(std::fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

/// Adds advice about file ownership to a permission error.
fn with_ownership_hint(path: &Path, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return error;
    }
    let text = format!(
        "{}: {error}; the directory and all files in it must belong to the service user (chown -R)",
        path.display()
    );
    io::Error::new(error.kind(), text)
}

/// If this process is root, changes the owner of `path` to that of its parent directory. An
/// operator may run a restore as root, while the service later opens the files as another user.
pub fn inherit_owner(path: &Path) -> io::Result<()> {
    copy_owner(path.parent().unwrap_or(Path::new(".")), path)
}

/// Creates `dir`. If this process is root, gives it the same owner as `other`.
pub(crate) fn create_dir_for(dir: &Path, other: &Path) -> io::Result<()> {
    create_dir(dir)?;
    copy_owner(other, dir)
}

fn copy_owner(other: &Path, path: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let owner = other.metadata()?;
    lchown(path, Some(owner.uid()), Some(owner.gid()))
}

/// Reads a small file into memory. Returns `None` if it does not exist.
pub fn read(files: &dyn Files, name: &str) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = if_exists(files.open(name))? else { return Ok(None) };
    let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Replaces a small file atomically, so that a crash leaves either the old or the new contents.
/// Writes and fsyncs a temporary file, renames it, and fsyncs the directory.
pub fn replace(files: &dyn Files, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = format!("{name}.tmp");
    if files.list()?.contains(&temporary) {
        // An earlier call was interrupted, and `create` fails if the file exists.
        files.remove(&temporary)?;
    }
    let file = files.create(&temporary)?;
    file.write_at(bytes, 0)?;
    file.sync()?;

    files.rename(&temporary, name)?;
    files.sync_dir()
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn failed_directory_sync_names_path_and_operation() {
        // The file system of /proc has no fsync.
        let error = create_dir(Path::new("/proc/self")).expect_err("the parent cannot be synced");
        assert!(error.to_string().starts_with("fsync of the directory /proc failed: "), "{error}");
    }

    #[test]
    fn create_dir_restricts_mode_of_new_directories_only() {
        let base = tempfile::tempdir().expect("a temp directory is created");
        let mode =
            |dir: &Path| dir.metadata().expect("the directory exists").permissions().mode() & 0o777;
        let dir = base.path().join("a/b");
        create_dir(&dir).expect("the directory is created");
        assert_eq!([mode(&dir), mode(&base.path().join("a"))], [0o700; 2]);
        std::fs::set_permissions(&dir, Permissions::from_mode(0o750)).expect("the mode is set");
        create_dir(&dir).expect("the directory is created");
        assert_eq!(mode(&dir), 0o750);
    }

    #[test]
    fn create_dir_syncs_parent_of_each_new_directory() {
        let base = tempfile::tempdir().expect("a temp directory is created");
        let at = |path: &str| base.path().join(path);
        assert_eq!(unsynced_parents(&at("a/b/c")), [at("a/b"), at("a"), base.path().into()]);
        create_dir(&at("a/b/c")).expect("the directory is created");
        assert_eq!(unsynced_parents(&at("a/b/c")), [at("a/b")], "an earlier process may not have");
        assert_eq!(unsynced_parents(Path::new("a-relative-one")), [Path::new(".")]);
    }
}
