//! The signals that ask a command to end, and those that a service gives a meaning of its own.

use std::future::poll_fn;
use std::task::Poll;

use rustix::process::{Signal, getpid};
use tokio::signal::unix::{self, SignalKind, signal};

/// Signals that ask a command to end.
pub(super) const TO_END: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// Also those with which services rotate their logs, or reload.
pub(super) const TO_PASS_ON: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Signals, from the moment at which this value is made.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Signals that the parent process ignores, as `nohup` and background jobs of scripts do, stay ignored here and in
    /// the processes that this one starts.
    pub(super) fn of(signals: &[Signal]) -> Self {
        let ignored = ignored();
        let heeded = signals.iter().filter(|it| !ignored.contains(it.as_raw()));
        let stream = |it: &Signal| Some((*it, signal(SignalKind::from_raw(it.as_raw())).ok()?));
        Self(heeded.filter_map(stream).collect())
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let came = self.0.iter_mut().find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            came.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Whether the signal asks a command to end.
pub(super) fn asks_to_end(signal: Signal) -> bool {
    TO_END.contains(&signal)
}

/// The exit code with which shells report a command that a signal ended.
pub(super) fn exit_code(signal: Signal) -> u8 {
    u8::try_from(128 + signal.as_raw()).unwrap_or(130)
}

/// Ends this process by a signal, so that its parent sees the true reason: after Ctrl-C a shell ends its script only
/// if the command died of SIGINT. Returns if that is not possible, as for the first process of a container.
pub(super) fn die_of(signal: Signal) {
    if getpid().is_init() {
        return;
    }
    // SIGQUIT writes a file with the memory, of which that of the command is enough.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
    let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
}

/// The signals that this process ignores: bit 0 stands for signal 1.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ignored(u64);

/// The signals that this process ignores.
pub(super) fn ignored() -> Ignored {
    Ignored::read(&std::fs::read_to_string("/proc/self/status").unwrap_or_default())
}

impl Ignored {
    /// Reads the status file of a process.
    fn read(status: &str) -> Self {
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        Self(mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0))
    }

    pub(super) fn contains(self, signal: i32) -> bool {
        self.0 >> (signal - 1) & 1 == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_signals_are_read_from_the_status_of_the_process() {
        let status = "Name:\toarlock\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001003\n";
        let ignored = Ignored::read(status);
        assert_eq!([1, 2, 15].map(|signal| ignored.contains(signal)), [true, true, false]);
        assert!(!Ignored::read("").contains(1));
    }
}
