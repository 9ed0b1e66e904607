//! Small file systems that a test can fill up. They are tmpfs or loop-mounted btrfs, in a private
//! mount namespace that is destroyed when the test ends.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

use crate::support::cluster::eventually;

/// Shell command that mounts a file system of `$size` at `$dir`.
const IN_MEMORY: &str = "mount -t tmpfs -o size=$size,mode=700 none \"$dir\"";
const BTRFS: &str = "truncate --size $size \"$dir.btrfs\" && mkfs.btrfs --quiet \"$dir.btrfs\" >/dev/null && \
                     mount -o loop \"$dir.btrfs\" \"$dir\"";

/// A set of small file systems. Owns the process that keeps their mount namespace alive.
pub(crate) struct SmallDisks(Child);

impl SmallDisks {
    /// Mounts a tmpfs of `mib` MiB on each directory.
    pub(crate) fn mount(dirs: &[PathBuf], mib: u32) -> Self {
        Self::mount_with(IN_MEMORY, dirs, mib)
    }

    /// Mounts a btrfs file system of `mib` MiB on each directory.
    pub(crate) fn btrfs(dirs: &[PathBuf], mib: u32) -> Self {
        Self::mount_with(BTRFS, dirs, mib)
    }

    fn mount_with(make: &str, dirs: &[PathBuf], mib: u32) -> Self {
        for dir in dirs {
            fs::create_dir_all(dir).expect("the directory is created");
        }
        // `cat` exits when its standard input closes, which unmounts the file systems.
        let keep =
            format!("size=$1; shift; for dir do {make} || exit; done; echo mounted; exec cat");
        let mut child = Command::new("unshare")
            .args(["--mount", "--", "sh", "-c", &keep, "sh", &format!("{mib}M")])
            .args(dirs)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a mount namespace");
        let mut printed = String::new();
        let output = child.stdout.take().expect("stdout is piped");
        BufReader::new(output).read_line(&mut printed).expect("a line arrives");
        assert_eq!(printed, "mounted\n");
        Self(child)
    }

    /// Returns the path of the mount namespace, for nsenter(1).
    pub(crate) fn namespace(&self) -> String {
        format!("/proc/{}/ns/mnt", self.0.id())
    }

    fn filling(&self, dir: &Path) -> PathBuf {
        let inside = dir.strip_prefix("/").expect("an absolute path").join("filling");
        Path::new(&format!("/proc/{}/root", self.0.id())).join(inside)
    }

    /// Allocates all free space in a single call. Writing until the disk is full would also consume
    /// the reserve that the node then frees for its log.
    pub(crate) fn fill(&self, dir: &Path) {
        let file = fs::File::create(self.filling(dir)).expect("the file is created");
        eventually("the disk is filled", || {
            let disk = fstatvfs(&file).expect("the size is known");
            fallocate(&file, FallocateFlags::empty(), 0, disk.f_bavail * disk.f_frsize).ok()
        });
    }

    /// Writes until no block is left, which also consumes any space that the node has just freed.
    pub(crate) fn fill_up(&self, dir: &Path) {
        let mut options = fs::OpenOptions::new();
        let mut file =
            options.create(true).append(true).open(self.filling(dir)).expect("the file opens");
        for bytes in [1 << 20, 4096] {
            while file.write_all(&vec![1; bytes]).is_ok() {}
        }
        let _the_disk_is_full = file.sync_all();
    }

    /// Frees the space that `fill` or `fill_up` allocated.
    pub(crate) fn clear(&self, dir: &Path) {
        fs::remove_file(self.filling(dir)).expect("the file is removed");
    }
}

impl Drop for SmallDisks {
    fn drop(&mut self) {
        let _may_have_ended = self.0.kill();
        let _may_have_ended = self.0.wait();
    }
}
