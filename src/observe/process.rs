//! The standard `process_*` metrics, under the names that all Prometheus client libraries use.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use oarlock_platform::platform;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// Collects CPU, memory, thread and file descriptor metrics of the current process.
pub(crate) struct ProcessMetrics {
    /// Start time since the Unix epoch. It is recorded here because the kernel reports it relative
    /// to the boot time, which a hardened service cannot read.
    started: Duration,
}

impl ProcessMetrics {
    #[expect(clippy::disallowed_methods, reason = "a date for display")]
    pub(crate) fn started_now() -> Self {
        Self { started: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() }
    }

    /// Appends the metrics in text format, omitting those that the system does not provide.
    pub(crate) fn write_to(&self, page: &mut String) {
        let usage = platform().usage(None);
        for (name, help, value) in [
            (
                "resident_memory_bytes",
                "Resident memory size in bytes",
                usage.map(|usage| usage.resident_bytes),
            ),
            (
                "virtual_memory_bytes",
                "Virtual memory size in bytes",
                usage.map(|usage| usage.virtual_bytes),
            ),
            ("threads", "Threads", usage.map(|usage| usage.threads)),
            ("open_fds", "Open file descriptors", platform().open_files()),
            (
                "max_fds",
                "Maximum number of open file descriptors",
                getrlimit(Resource::Nofile).current,
            ),
        ] {
            if let Some(value) = value {
                describe(page, name, help, "gauge");
                let _ = writeln!(page, "process_{name} {value}");
            }
        }
        describe(
            page,
            "start_time_seconds",
            "Start time of the process, in seconds since the Unix epoch",
            "gauge",
        );
        let _ = writeln!(page, "process_start_time_seconds {:.3}", self.started.as_secs_f64());
        let used = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
        describe(page, "cpu_seconds", "User and system CPU time in seconds", "counter");
        let _ = writeln!(page, "process_cpu_seconds_total {:.3}", used.as_secs_f64());
    }
}

fn describe(page: &mut String, name: &str, help: &str, kind: &str) {
    let _ = writeln!(page, "# HELP process_{name} {help}.\n# TYPE process_{name} {kind}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_process_metric_is_positive() {
        let mut page = String::new();
        ProcessMetrics::started_now().write_to(&mut page);
        let samples = page.lines().filter_map(|it| it.strip_prefix("process_")?.split_once(' '));
        let values: Vec<f64> = samples.map(|(_, it)| it.parse().expect("a number")).collect();
        assert!(values.len() == 7 && values.iter().all(|it| *it > 0.0), "{page}");
    }
}
