//! The CPU time of processes, from `/proc`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::param::clock_ticks_per_second;

/// Returns the user and system time that these processes have used since they started.
pub(crate) fn cpu_time(pids: &[u32]) -> Result<Duration> {
    let mut ticks = 0;
    for pid in pids {
        let path = format!("/proc/{pid}/stat");
        let stat = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;

        // Field 2 is the program's name in parentheses, and may contain spaces. `utime` and `stime`
        // are fields 14 and 15.
        let (_, from_field_3) = stat.rsplit_once(')').with_context(|| format!("invalid {path}"))?;
        for field in from_field_3.split_whitespace().skip(11).take(2) {
            ticks += field.parse::<u64>()?;
        }
    }
    Ok(Duration::from_millis(ticks * 1_000 / clock_ticks_per_second()))
}
