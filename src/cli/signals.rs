//! Signal handling: termination signals, and the signals that `oarlock run` forwards to its
//! command.

use std::future::poll_fn;
use std::task::Poll;

use futures_util::FutureExt as _;
use nix::sys::signal::SigSet;
use oarlock_platform::platform;
use rustix::process::{Signal, getpid};
use tokio::signal::unix::{self, SignalKind};
use tokio::task::yield_now;

pub(super) const TERMINATION_SIGNALS: [Signal; 4] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// The termination signals, plus those that services use to reload or rotate their logs.
pub(super) const FORWARDED_SIGNALS: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// A stream of signals, which buffers them from the time of its creation.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Registers handlers for `signals`. A signal that was inherited as ignored, as under `nohup`
    /// or in a script's background job, stays ignored in this process and its children.
    pub(super) fn register(signals: &[Signal]) -> Self {
        let ignored = platform().ignored_signals();
        let mut streams = Vec::new();
        for &signal in signals {
            if !ignored.contains(signal.as_raw())
                && let Ok(stream) = unix::signal(SignalKind::from_raw(signal.as_raw()))
            {
                streams.push((signal, stream));
            }
        }
        Self(streams)
    }

    /// Waits for the next signal. Of several pending ones, returns the one registered first.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Returns a signal that has already arrived.
    pub(super) async fn pending(&mut self) -> Option<Signal> {
        // The runtime reads the signals while no task is running.
        yield_now().await;
        self.next().now_or_never()
    }

    /// Discards `signal`, and returns true if it had arrived.
    pub(super) async fn take(&mut self, signal: Signal) -> bool {
        yield_now().await;
        let stream = self.0.iter_mut().find(|(registered, _)| *registered == signal);
        stream.is_some_and(|(_, stream)| stream.recv().now_or_never().is_some())
    }
}

/// Clears the inherited signal mask of this thread, and so of the processes that it starts. A
/// blocked SIGTERM would hide a cancellation, and a blocked SIGCHLD the exit of a child.
pub(super) fn unblock_all() {
    // The call fails only for an invalid argument.
    let _ = SigSet::all().thread_unblock();
}

pub(super) fn is_termination(signal: Signal) -> bool {
    TERMINATION_SIGNALS.contains(&signal)
}

/// Returns the exit code that shells report for a process killed by `signal`.
pub(super) fn exit_code(signal: Signal) -> u8 {
    u8::try_from(128 + signal.as_raw()).unwrap_or(130)
}

/// Terminates this process by a signal, so that the parent sees the real cause. After Ctrl-C, a
/// shell aborts its script only if the child died of SIGINT. Returns if that is impossible, as for
/// PID 1 of a container.
pub(super) fn exit_by_signal(signal: Signal) {
    if getpid().is_init() {
        return;
    }

    // SIGQUIT dumps core. Only the command's core dump is useful.
    platform().disable_core_dump();
    let _ = signal_hook::low_level::emulate_default_handler(signal.as_raw());
}
