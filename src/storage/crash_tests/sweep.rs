//! Drives a crash test: crashes at every call of a trace, and again while the recovered store runs.

use std::io::Write;

use super::disk_model::{DiskState, Survival};
use super::recorder::{Call, Image, Progress, Recorder, Trace};
use super::settings::{self, CrashPoint};

/// A store under test, with the script that it runs.
pub(super) trait CrashSubject {
    /// The model of the store after the first recovery, against which a second crash is verified.
    type Second;

    fn name(&self) -> &str;

    /// Runs the script on an empty disk that never fails.
    fn record(&self) -> Trace;

    /// Recovers from the first crash, verifies the result and continues to write. Progress is
    /// recorded on `disk` from the moment the store is open.
    fn recover(&self, progress: Progress, disk: &Recorder) -> Result<Self::Second, String>;

    /// Recovers from a second crash and verifies the result. `progress` is `None` if the crash
    /// interrupted the first recovery; the states allowed by `before` are then still allowed.
    fn recover_again(
        &self,
        before: Progress,
        second: &Self::Second,
        progress: Option<Progress>,
        image: Image,
    ) -> Result<(), String>;
}

/// Statistics of a sweep.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Count {
    calls: usize,
    cuts: usize,
    second_crashes: usize,
}

/// Crashes at every call, or only at the requested crash point.
///
/// One in `stride` first crashes is combined with all second crashes. The others get a second crash
/// at the two most revealing moments: immediately after recovery, and after the last write.
pub(super) fn run(subject: &impl CrashSubject) {
    let only = settings::only();
    if only.as_ref().is_some_and(|only| only.script != subject.name()) {
        return;
    }
    let trace = subject.record();
    let mut count = Count { calls: trace.calls.len(), ..Count::default() };
    for at in 0..=trace.calls.len() {
        let disk_state = DiskState::after(&trace, at);
        let progress = trace.progress_after(at);
        let images = disk_state.images().map(|(number, survival, image)| {
            (number, format!("{survival:?}"), Recorder::new(image), 0)
        });
        for (number, what, disk, from) in images.chain(kills(&trace, at, &disk_state)) {
            let point = CrashPoint::first(subject.name(), (at, number));
            if only.as_ref().is_some_and(|only| !only.begins_with(&point)) {
                continue;
            }
            count.cuts += 1;
            let deep = only.is_some()
                || count.cuts.is_multiple_of(settings::stride())
                || (from > 0 && moves_names(&trace, at));
            let verified = subject.recover(progress, &disk);
            let verified = verified.map_err(|why| format!("{why}\n  {}", point.command()));
            let again = verified.and_then(|second| {
                let trace = disk.trace();
                crash_again(subject, progress, &second, &trace, from, &point, deep)
            });
            count.second_crashes += again
                .unwrap_or_else(|why| panic!("{}, {what} after {at} calls: {why}", subject.name()));
        }
    }
    // Bypass the test harness's output capture, so that a long run shows its progress.
    let _no_terminal = writeln!(std::io::stderr(), "{}: {count:?}", subject.name());
}

/// Returns the cases in which only the process dies, by a kill or a failed fsync. They are numbered
/// after the survival patterns. Each includes the first call at which a second crash is tested.
fn kills(
    trace: &Trace,
    at: usize,
    disk_state: &DiskState<'_>,
) -> impl Iterator<Item = (usize, String, Recorder, usize)> {
    let first = disk_state.survivals().len();
    let fails = matches!(trace.calls.get(at), Some(Call::Sync { .. }));
    let failures = if fails { &[false, true][..] } else { &[false] };
    failures.iter().zip(first..).map(move |(sync_failed, number)| {
        let disk = Recorder::killed(trace, at, *sync_failed);
        let from = disk.trace().calls.len();
        (number, format!("killed, sync failed: {sync_failed}"), disk, from)
    })
}

/// Returns whether the last call is an unsynced rename or removal, which is the change most likely
/// to be lost after a kill.
fn moves_names(trace: &Trace, at: usize) -> bool {
    let last = at.checked_sub(1).map(|last| &trace.calls[last]);
    matches!(last, Some(Call::Remove { .. } | Call::Rename { .. }))
}

fn crash_again<S: CrashSubject>(
    subject: &S,
    before: Progress,
    second: &S::Second,
    trace: &Trace,
    from: usize,
    point: &CrashPoint,
    deep: bool,
) -> Result<usize, String> {
    let only = settings::only().filter(|only| only.cuts.len() > point.cuts.len());
    let mut count = 0;
    let end = trace.calls.len();
    let opened = (from..=end).find(|at| trace.progress_after(*at).acknowledged.is_some());
    for at in (from..=end).filter(|at| deep || *at == end || Some(*at) == opened) {
        let progress = trace.progress_after(at);
        let progress = progress.acknowledged.is_some().then_some(progress);
        for (number, survival, image) in DiskState::after(trace, at).images() {
            let again = point.then((at, number));
            let asked = only.as_ref().is_none_or(|only| only.begins_with(&again));
            if !asked || (!deep && survival != Survival::Nothing) {
                continue;
            }
            count += 1;
            subject.recover_again(before, second, progress, image).map_err(|why| {
                let call = trace.calls.get(at.wrapping_sub(1));
                let point = again.command();
                format!("second cut, {survival:?} after {at} calls ({call:.99?}): {why}\n  {point}")
            })?;
        }
    }
    Ok(count)
}
