//! Compares the wall clock of this host with those of the nodes. Leases do not depend on wall
//! clocks, but certificates, scheduled freezes and audit timestamps do.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use hyper::HeaderMap;
use hyper::header::DATE;
use tokio::time::{Instant, timeout};

use super::{Finding, Verdict, pass, warn};
use crate::cli::cluster::probe;

const DEADLINE: Duration = Duration::from_secs(2);
/// Clock skew that causes a warning. Synchronized clocks are much closer than this.
const SKEW_MAX: Duration = Duration::from_secs(10);

/// The wall clocks of a node and of this host at the same instant.
struct ClockReading<'a> {
    address: &'a str,
    node_time: SystemTime,
    local_time: SystemTime,
}

pub(super) async fn examine(addresses: Vec<&str>, uses_tls: bool) -> Finding {
    let requests = addresses.iter().map(|address| read_clock(address, uses_tls));
    let readings: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
    let finding = compare(&readings);

    let mut unread = addresses;
    unread.retain(|address| readings.iter().all(|reading| reading.address != *address));
    if finding.verdict != Verdict::Pass || unread.is_empty() {
        return finding;
    }
    warn(
        format!("not checked: cannot read the clock of {}", unread.join(", ")),
        "run the doctor again when those nodes respond",
    )
}

/// Reads a node's clock from the `Date` header of a response. Returns `None` if there is no
/// response, or if it has no date.
#[expect(clippy::disallowed_methods, reason = "the check is about the wall clock")]
async fn read_clock(address: &str, uses_tls: bool) -> Option<ClockReading<'_>> {
    let sent_at = Instant::now();
    let request = probe::get(address, "/readyz", uses_tls);
    let Ok(Ok(response)) = timeout(DEADLINE, request).await else { return None };
    let node_time = date_in(response.headers())?;

    // The node has read its clock about halfway through the round trip.
    let local_time = SystemTime::now() - sent_at.elapsed() / 2;
    Some(ClockReading { address, node_time, local_time })
}

fn date_in(headers: &HeaderMap) -> Option<SystemTime> {
    let date = headers.get(DATE)?.to_str().ok()?;
    httpdate::parse_http_date(date.trim()).ok()
}

/// Warns if the wall clock of a node differs from this host's by more than `SKEW_MAX`.
fn compare(readings: &[ClockReading<'_>]) -> Finding {
    let mut problems = Vec::new();
    for ClockReading { address, node_time, local_time } in readings {
        let (skew, direction) = match node_time.duration_since(*local_time) {
            Ok(ahead) => (ahead, "ahead of"),
            Err(behind) => (behind.duration(), "behind"),
        };
        if skew > SKEW_MAX {
            let seconds = skew.as_secs();
            problems.push(format!("the clock of {address} is {seconds} s {direction} this host"));
        }
    }

    if problems.is_empty() {
        return pass(format!(
            "the clocks of the nodes are within {} s of this host",
            SKEW_MAX.as_secs()
        ));
    }
    warn(
        problems.join("; "),
        "enable time synchronization on the host whose clock differs (`timedatectl`); certificates \
         and scheduled freezes depend on it",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::cluster_admin::doctor::Verdict;

    #[test]
    fn large_clock_skew_is_reported() {
        let date = "Thu, 17 Dec 2026 19:27:16 GMT".parse().expect("a header value");
        let there = date_in(&HeaderMap::from_iter([(DATE, date)])).expect("the date parses");
        let reading = |address, local_time| ClockReading { address, node_time: there, local_time };
        let hour = Duration::from_hours(1);
        assert_eq!(compare(&[reading("a:1", there + SKEW_MAX)]).verdict, Verdict::Pass);
        let found = compare(&[reading("a:1", there + hour), reading("b:1", there - hour)]).found;
        assert_eq!(
            found,
            "the clock of a:1 is 3600 s behind this host; the clock of b:1 is 3600 s ahead of this host"
        );
    }
}
