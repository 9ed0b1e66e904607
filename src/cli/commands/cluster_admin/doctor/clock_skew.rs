//! Compares the wall clock of this host with those of the nodes. Leases do not depend on wall
//! clocks, but certificates, scheduled freezes and audit timestamps do.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use hyper::HeaderMap;
use hyper::header::DATE;
use tokio::time::{Instant, timeout};

use super::{Finding, pass, warn};
use crate::cli::cluster::probe;

const DEADLINE: Duration = Duration::from_secs(2);
/// Clock skew that causes a warning. Synchronized clocks are much closer than this.
const SKEW_MAX: Duration = Duration::from_secs(10);

/// Returns `None` if no node responds at these addresses.
#[expect(clippy::disallowed_methods, reason = "the check is about the wall clock")]
pub(super) async fn examine(addresses: Vec<&str>, over_tls: bool) -> Option<Finding> {
    let requests = addresses.into_iter().map(async |address| {
        let sent_at = Instant::now();
        let response =
            timeout(DEADLINE, probe::get(address, "/readyz", over_tls)).await.ok()?.ok()?;
        Some((address, date_in(response.headers())?, SystemTime::now() - sent_at.elapsed() / 2))
    });
    let dates: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
    (!dates.is_empty()).then(|| compare(&dates))
}

fn date_in(headers: &HeaderMap) -> Option<SystemTime> {
    let date = headers.get(DATE)?.to_str().ok()?;
    httpdate::parse_http_date(date.trim()).ok()
}

/// Evaluates triples of an address, the node's time, and the local time at the same instant.
fn compare(dates: &[(&str, SystemTime, SystemTime)]) -> Finding {
    let sentences = dates.iter().filter_map(|(address, there, here)| {
        let (by, side) = match there.duration_since(*here) {
            Ok(by) => (by, "ahead of"),
            Err(behind) => (behind.duration(), "behind"),
        };
        (by > SKEW_MAX)
            .then(|| format!("the clock of {address} is {} s {side} this host", by.as_secs()))
    });
    let apart: Vec<String> = sentences.collect();
    if apart.is_empty() {
        return pass(format!(
            "the clocks of the responding nodes are within {} s of this host",
            SKEW_MAX.as_secs()
        ));
    }
    warn(
        apart.join("; "),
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
        let there = date_in(&HeaderMap::from_iter([(DATE, date)])).expect("a date");
        let hour = Duration::from_hours(1);
        assert_eq!(compare(&[("a:1", there, there + SKEW_MAX)]).verdict, Verdict::Pass);
        let found = compare(&[("a:1", there, there + hour), ("b:1", there, there - hour)]).found;
        assert_eq!(
            found,
            "the clock of a:1 is 3600 s behind this host; the clock of b:1 is 3600 s ahead of this host"
        );
    }
}
