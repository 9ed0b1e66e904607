//! The witness process (`oarlock run-witness`), which shows whether a signal has reached the command.
//!
//! On a terminal, the command shares the process group of `oarlock run`. Ctrl-C and `kill %1` then
//! reach both, and must not be forwarded: Terraform treats a second signal as a request to exit
//! without saving its state. `kill PID` reaches only `oarlock run`, and must be forwarded. A signal
//! does not say whether it was sent to a group, so `oarlock run` asks this idle member of the group
//! whether it has received the signal too. The watchdog cannot do that, because it leaves the group.

use std::collections::BTreeMap;
use std::io;

use oarlock_platform::platform;
use rustix::process::Signal;
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use crate::cli::run::ipc::{HelperProcess, connect_to_supervisor};
use crate::cli::run::process_tree::WITNESS_NAME;
use crate::cli::run::state_machine::Route;
use crate::cli::signals::{FORWARDED_SIGNALS, Signals};

/// The entry point of the witness process. Responds to each signal number with the route by which
/// that signal has arrived since the last such request.
pub(in crate::cli) async fn run_witness() -> io::Result<()> {
    let mut signals = SignalsInfo::<WithRawSiginfo>::new(FORWARDED_SIGNALS.map(Signal::as_raw))?;
    platform().set_process_name(WITNESS_NAME);
    let (mut supervisor, _) = connect_to_supervisor()?;

    let mut routes = BTreeMap::new();
    while let Some(number) = supervisor.next::<i32>().await {
        for signal in signals.pending() {
            let is_terminal = platform().is_kernel_signal(signal.si_code);
            routes
                .insert(signal.si_signo, if is_terminal { Route::Terminal } else { Route::Group });
        }
        supervisor.send(&routes.remove(&number).unwrap_or(Route::Direct)).await;
    }
    Ok(())
}

/// Returns the route of a signal that this process has received. The kernel signals the newest
/// members of a group first, so the witness has a signal to the group before this process does.
pub(super) async fn route_of(
    witness: &mut HelperProcess,
    signal: Signal,
    signals: &mut Signals,
) -> Route {
    let route = take_route(witness, signal).await;

    // The witness merges repeated signals, so this process has to do the same.
    while route != Route::Direct && signals.take(signal).await {
        take_route(witness, signal).await;
    }
    route
}

/// Makes the witness forget a signal, and returns its route. If the witness was killed, every signal
/// counts as direct, because a second signal does less harm than none.
pub(super) async fn take_route(witness: &mut HelperProcess, signal: Signal) -> Route {
    witness.send(&signal.as_raw()).await;
    witness.next().await.unwrap_or(Route::Direct)
}
