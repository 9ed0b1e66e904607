//! The file layer under the log and the snapshots. Everything that decides durability is one of
//! these calls, so a test can fail or crash at each of them.
//!
//! [`Disk`] is a real directory. [`MemoryFiles`](crate::testing::MemoryFiles), for tests, keeps synced and
//! unsynced data apart.

pub mod directory;
#[cfg(feature = "proof")]
pub mod faults;
pub mod reserve;

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// One open file.
pub trait FileHandle: Send + Sync {
    /// Writes all bytes at the offset.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Fills the buffer from the offset; an end of file before that is an error.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    /// Bytes of the file.
    fn size(&self) -> io::Result<u64>;
    /// Makes all written data durable.
    fn sync(&self) -> io::Result<()>;
}

/// One directory of files.
pub trait Files: Send + Sync {
    /// Names in the directory, sorted.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn FileHandle>>;
    /// Creates an empty file, which must not exist. Its name is durable after the next
    /// [`Files::sync_dir`].
    fn create(&self, name: &str) -> io::Result<Arc<dyn FileHandle>>;
    /// Renames a file and replaces the one that had the new name. Durable after the next
    /// [`Files::sync_dir`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. Durable after the next [`Files::sync_dir`].
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes all changes of names durable.
    fn sync_dir(&self) -> io::Result<()>;
    /// Frees what was kept for a full disk. Returns whether there was anything.
    fn release_reserve(&self) -> io::Result<bool> {
        Ok(false)
    }
}

/// Zeros in one write. Linux caches a write in one folio of its size, and each later write and sync of a few bytes visits
/// all blocks of their folio. With 1 MiB that is a fifth of the CPU time of the log writer.
const ZEROS_BYTES: u64 = 16 * 1024;

/// Creates a file of `size` zero bytes, durable with its name. It must not exist. On a full disk it takes the place of
/// the reserve.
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
    // Real zeros, not a hole: a later sync then has no blocks to allocate.
    let zeros = vec![0; usize::try_from(size.min(ZEROS_BYTES)).unwrap_or(0)];
    let mut offset = 0;
    while offset < size {
        let part = (size - offset).min(zeros.len() as u64);
        file.write_at(&zeros[..usize::try_from(part).unwrap_or(0)], offset)?;
        offset += part;
    }
    file.sync()?;
    files.sync_dir()?;
    Ok(file)
}

/// Returns `None` instead of the error that there is no such file.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        done => done.map(Some),
    }
}

/// Reports a used-up quota as a full disk: in both cases the same call may succeed later.
pub fn quota_as_full(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::QuotaExceeded => io::Error::new(io::ErrorKind::StorageFull, error),
        _ => error,
    }
}

/// See [`Files::release_reserve`].
pub(crate) type ReleaseReserveFn = Box<dyn Fn() -> io::Result<bool> + Send + Sync>;

/// Files of a real directory.
pub struct Disk {
    pub(crate) dir: PathBuf,
    pub(crate) release_reserve: Option<ReleaseReserveFn>,
}

impl Disk {
    /// Opens the directory, creating it if need be.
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
        File::open(&self.dir)?.sync_all()
    }

    fn release_reserve(&self) -> io::Result<bool> {
        self.release_reserve.as_ref().map_or(Ok(false), |release_reserve| release_reserve())
    }
}

/// A directory that must not change: that of a stopped node, perhaps on a disk that is mounted for
/// reading alone.
pub(crate) struct ReadOnly(pub(crate) PathBuf);

impl ReadOnly {
    fn read_only_error<T>(&self) -> io::Result<T> {
        let why = format!("{} is open for reading alone", self.0.display());
        Err(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, why))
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

/// Creates a directory and its missing parents, and makes their names durable: without them synced
/// files inside would be lost. Only the owner has access, because the log holds lease ids. A
/// directory that exists keeps its mode.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    let parents = unsynced_parents(dir);
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    parents.iter().try_for_each(|parent| match File::open(parent) {
        Ok(parent) => parent.sync_all(),
        // The parent belongs to another user, who also created the directory in it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    })
}

/// btrfs does not compress a file or directory with this flag (`FS_NOCOMP_FL`).
const UNCOMPRESSED: IFlags = IFlags::from_bits_retain(0x400);

/// Makes btrfs write the future files of a directory in place. It copies data on each write otherwise, so a full disk
/// would refuse a write even to a preallocated file. Fails on file systems that do not know the flag.
pub(crate) fn disable_copy_on_write(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    // btrfs refuses the flag beside one about compression, also if the same call takes that away.
    let flags = ioctl_getflags(&dir)?.difference(IFlags::COMPRESSED.union(UNCOMPRESSED));
    ioctl_setflags(&dir, flags)?;
    Ok(ioctl_setflags(&dir, flags.union(IFlags::NOCOW))?)
}

/// Returns the directories to sync once `dir` is created: the parent of each missing one, and that
/// of `dir`, which an earlier process may have created and not synced.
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

/// The lock of a data directory; released when dropped, also by a crash.
pub struct DirectoryLock {
    _file: File,
}

impl DirectoryLock {
    /// Takes the lock. Fails if another process holds it.
    pub fn take(dir: &Path) -> io::Result<Self> {
        create_dir(dir)?;
        let path = dir.join("LOCK");
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|error| with_ownership_hint(&path, error))?;
        // The service may run as this user, and some file systems know no other.
        let _ = inherit_owner(&path);
        match file.try_lock() {
            Ok(()) => Ok(Self { _file: file }),
            Err(std::fs::TryLockError::WouldBlock) => Err(io::Error::other(format!(
                "another oarlock process uses {}; stop it first, or give this node a directory of its own",
                dir.display()
            ))),
            Err(std::fs::TryLockError::Error(error)) => Err(error),
        }
    }

    /// Keeps a stopped node down while its directory is read. Fails if the node runs. Writes nothing:
    /// a directory without the file is a copy, and needs no lock.
    pub(crate) fn take_shared(dir: &Path) -> io::Result<Option<Self>> {
        let Some(file) = if_exists(File::open(dir.join("LOCK")))? else { return Ok(None) };
        match file.try_lock_shared() {
            Ok(()) => Ok(Some(Self { _file: file })),
            Err(std::fs::TryLockError::WouldBlock) => Err(io::Error::other(
                "its node still runs: stop it first, and all others of its cluster",
            )),
            Err(std::fs::TryLockError::Error(error)) => Err(error),
        }
    }
}

/// The error of a file in the data directory that this process may not open.
fn with_ownership_hint(path: &Path, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return error;
    }
    let text = format!(
        "{}: {error}; the directory and all files in it have to belong to the user of the service: chown -R",
        path.display()
    );
    io::Error::new(error.kind(), text)
}

/// Gives a new file to the owner of its directory, if this process is root: an operator may prepare as root what the
/// service opens as another user.
pub fn inherit_owner(path: &Path) -> io::Result<()> {
    copy_owner(path.parent().unwrap_or(Path::new(".")), path)
}

/// Creates a directory, and gives it to the owner of another one if this process is root.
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

/// Reads a whole small file of a directory. Returns `None` if there is none.
pub fn read(files: &dyn Files, name: &str) -> io::Result<Option<Vec<u8>>> {
    let Some(file) = if_exists(files.open(name))? else { return Ok(None) };
    let mut bytes = vec![0; usize::try_from(file.size()?).map_err(io::Error::other)?];
    file.read_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Writes a whole small file so that a crash leaves the old or the new one: temporary file, sync,
/// rename, sync of the directory.
pub fn replace(files: &dyn Files, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = format!("{name}.tmp");
    if files.list()?.contains(&temporary) {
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
    fn a_new_directory_is_for_its_owner_and_an_existing_one_keeps_its_mode() {
        let base = tempfile::tempdir().expect("directory");
        let mode = |dir: &Path| dir.metadata().expect("it exists").permissions().mode() & 0o777;
        let dir = base.path().join("a/b");
        create_dir(&dir).expect("it is created");
        assert_eq!([mode(&dir), mode(&base.path().join("a"))], [0o700; 2]);
        std::fs::set_permissions(&dir, Permissions::from_mode(0o750)).expect("its mode is set");
        create_dir(&dir).expect("it exists");
        assert_eq!(mode(&dir), 0o750);
    }

    #[test]
    fn the_name_of_every_directory_on_the_way_is_synced() {
        let base = tempfile::tempdir().expect("directory");
        let at = |path: &str| base.path().join(path);
        assert_eq!(unsynced_parents(&at("a/b/c")), [at("a/b"), at("a"), base.path().into()]);
        create_dir(&at("a/b/c")).expect("it is created");
        assert_eq!(unsynced_parents(&at("a/b/c")), [at("a/b")], "an earlier process may not have");
        assert_eq!(unsynced_parents(Path::new("a-relative-one")), [Path::new(".")]);
    }
}
