//! Fault: changes the rate of the monotonic clock.
//!
//! The clock either runs 0.9 % fast or slow, which is within the drift that the guarantees allow,
//! or it stops. A stopped clock may delay an expiry, but must never cause an early one.

use oarlock_prove::random::Rng;

use super::{pick_targets, set_failpoint};
use crate::cluster::Cluster;

/// Clock drift in parts per million. Clients and the other nodes run at the true rate, so this is
/// also the maximum drift between any two clocks.
const OFF_PPM: i64 = 9_000;
const STILL_PPM: i64 = -1_000_000;

pub(super) const FAILPOINT: &str = "clock_ppm";

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "all", cluster.machines()).await;
    let (how, ppm) = match rng.below(5) {
        0 => ("stands still", STILL_PPM),
        1 | 2 => ("is 0.9 % fast", OFF_PPM),
        _ => ("is 0.9 % slow", -OFF_PPM),
    };
    set_failpoint(cluster, &targets, FAILPOINT, &ppm)?;
    Ok((format!("clock of {role} {how}"), targets))
}
