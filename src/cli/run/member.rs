//! Identifies the members of a process tree, and the programs that need special treatment.

use std::collections::BTreeSet;

use oarlock_platform::Process;

use crate::cli::run::terminal::SIGNAL_FORWARDER;

/// The process name of the watchdog. It differs from the binary's name, so that the watchdog
/// survives `killall -9 oarlock` and `pkill -9 -f 'oarlock run'`, and can terminate the command.
pub(super) const WATCHDOG_NAME: &str = "run-guard";
pub(super) const WITNESS_NAME: &str = "run-witness";
pub(super) const STARTER_NAME: &str = "run-start";
/// The hidden commands that `oarlock run` starts.
pub(in crate::cli) const HELPER_NAMES: [&str; 3] = [WATCHDOG_NAME, WITNESS_NAME, STARTER_NAME];

/// The id and the [start time](Process::start) of a process.
pub(super) type MemberId = (i32, String);
pub(super) type MemberIds = BTreeSet<MemberId>;

pub(super) fn member_id(process: &Process) -> MemberId {
    (process.id(), process.start.clone())
}

/// Whether a process is the watchdog or the witness of any `oarlock run`.
pub(super) fn is_helper(process: &Process) -> bool {
    [WATCHDOG_NAME, WITNESS_NAME].contains(&process.name.as_str())
}

/// Returns the process that gets SIGTERM for `process`: the child of [`SIGNAL_FORWARDER`], or else
/// `process` itself.
pub(super) fn behind_timeout<'a>(mut process: &'a Process, members: &[&'a Process]) -> &'a Process {
    while process.name == SIGNAL_FORWARDER
        && let Some(&child) = members.iter().find(|member| member.parent == process.id())
    {
        process = child;
    }
    process
}
