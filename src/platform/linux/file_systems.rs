//! The types and flags of Linux file systems.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags, statfs};

/// File system names by their `statfs` magic number. The number's type depends on the architecture
/// and the C library, and only `i128` holds all of these types.
#[rustfmt::skip]
const NAMES: &[(i128, &str)] = &[
    (0xef53, "ext4"), (0x5846_5342, "xfs"), (0x9123_683e, "btrfs"), (0x2fc1_2fc1, "zfs"),
    (0xf2f5_2010, "f2fs"), (0x794c_7630, "overlay"), (0x0102_1994, "tmpfs"), (0x8584_58f6, "ramfs"),
    (0x6969, "nfs"), (0xff53_4d42, "cifs"), (0xfe53_4d42, "smb2"), (0x6573_5546, "fuse"),
];

/// btrfs does not compress a file or directory with this flag (`FS_NOCOMP_FL`).
const UNCOMPRESSED: IFlags = IFlags::from_bits_retain(0x400);

pub(super) fn name(path: &Path) -> io::Result<Option<&'static str>> {
    let magic = i128::from(statfs(path)?.f_type);
    Ok(NAMES.iter().find(|(number, _)| *number == magic).map(|(_, name)| *name))
}

pub(super) fn disable_copy_on_write(dir: &Path) -> io::Result<()> {
    let dir = File::open(dir)?;
    // btrfs rejects `NOCOW` while a compression flag is set, even if the same call clears that
    // flag, so this takes two calls.
    let flags = ioctl_getflags(&dir)?.difference(IFlags::COMPRESSED.union(UNCOMPRESSED));
    ioctl_setflags(&dir, flags)?;
    Ok(ioctl_setflags(&dir, flags.union(IFlags::NOCOW))?)
}
