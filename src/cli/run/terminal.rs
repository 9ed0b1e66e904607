//! The controlling terminal.

use std::fs::File;

use rustix::process::{Pid, getpid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use crate::cli::run::process_tree::group_of;

/// The controlling terminal of this process. One process group at a time reads from it and gets its signals.
pub(super) struct Terminal(File);

impl Terminal {
    /// The terminal, if this process has one.
    pub(super) fn open() -> Option<Self> {
        File::options().read(true).write(true).open("/dev/tty").ok().map(Self)
    }

    /// Whether the group of this process has it.
    pub(super) fn is_here(&self) -> bool {
        group_of(getpid()).is_some_and(|group| self.is_at(group))
    }

    pub(super) fn is_at(&self, group: Pid) -> bool {
        tcgetpgrp(&self.0).is_ok_and(|it| it == group)
    }

    /// Whether it was closed, or the shell that had it has ended.
    pub(super) fn is_closed(&self) -> bool {
        tcgetpgrp(&self.0).is_err()
    }

    /// Passes the terminal on to a group, if this process's own has it: the kernel stops others that try.
    pub(super) fn pass_to(&self, group: Pid) -> bool {
        self.is_here() && tcsetpgrp(&self.0, group).is_ok()
    }
}
