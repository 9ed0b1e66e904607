//! Checks that `oarlock doctor` raises no false alarm once the faults have ended.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

/// The checks that judge recent observations, and so could remember a fault for too long.
const CHECKS: [&str; 6] = ["disks", "states", "links", "elections", "pauses", "timeouts"];

/// The nodes remember elections and pauses for a minute.
const DEADLINE: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until all these checks pass.
pub(crate) async fn wait_for_no_alarm(binary: &Path, endpoints: &[String]) -> Result<(), String> {
    let started_at = Instant::now();
    loop {
        let alarms = alarms(binary, endpoints).await?;
        if alarms.is_empty() {
            return Ok(());
        }
        if started_at.elapsed() > DEADLINE {
            return Err(format!("the faults have ended, but doctor reports {}", alarms.join(", ")));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn alarms(binary: &Path, endpoints: &[String]) -> Result<Vec<String>, String> {
    let mut doctor = Command::new(binary);
    doctor.args(["doctor", "--output", "json", "--endpoint", &endpoints.join(",")]);
    let output = doctor.output().await.map_err(|error| format!("cannot run doctor: {error}"))?;
    let report: Value = serde_json::from_slice(&output.stdout)
        .map_err(|error| format!("cannot read the report of doctor: {error}"))?;

    let mut alarms = Vec::new();
    for check in CHECKS {
        let mut findings = report["findings"].as_array().into_iter().flatten();
        match findings.find(|finding| finding["check"] == check) {
            Some(finding) if finding["verdict"] == "pass" => {}
            Some(finding) => alarms.push(finding.to_string()),
            None => alarms.push(format!("no check `{check}`")),
        }
    }
    Ok(alarms)
}
