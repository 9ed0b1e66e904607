//! The controlling terminal.

use std::fs::File;

use oarlock_platform::platform;
use rustix::process::{Pid, getpid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

/// The controlling terminal of this process. Only its foreground process group can read from it and
/// receives its signals.
pub(super) struct Terminal(File);

impl Terminal {
    /// Returns `None` if this process has no controlling terminal.
    pub(super) fn open() -> Option<Self> {
        File::options().read(true).write(true).open("/dev/tty").ok().map(Self)
    }

    /// Returns true if this process is in the foreground group.
    pub(super) fn is_foreground(&self) -> bool {
        platform().process_group(getpid()).is_some_and(|group| self.is_foreground_group(group))
    }

    pub(super) fn is_foreground_group(&self, group: Pid) -> bool {
        tcgetpgrp(&self.0) == Ok(group)
    }

    /// Returns true if the terminal was closed or its session leader has exited.
    pub(super) fn is_closed(&self) -> bool {
        tcgetpgrp(&self.0).is_err()
    }

    /// Makes `group` the foreground group. Does nothing unless this process is in the foreground,
    /// because the kernel would suspend it.
    pub(super) fn pass_to(&self, group: Pid) {
        if self.is_foreground() {
            let _ = tcsetpgrp(&self.0, group);
        }
    }
}
