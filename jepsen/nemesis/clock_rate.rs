//! Monotonic clocks at other rates. Some nodes run 0.9 % fast or slow, which is within the promised
//! difference of any two clocks. Or a clock stands still for a while, which may delay an expiry but
//! never hasten it.

use oarlock_jepsen::random::Chance;

use super::{order, someone};
use crate::cluster::Cluster;

/// In millionths. Clients and the other nodes run at the true rate, so this is also the largest
/// difference.
const OFF_PPM: i64 = 9_000;
const STILL_PPM: i64 = -1_000_000;

pub(super) const ORDER: &str = "clock_ppm";

pub(super) async fn begin(
    cluster: &mut Cluster,
    chance: &mut Chance,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = someone(cluster, chance, "all", cluster.machines()).await;
    let (how, ppm) = match chance.below(5) {
        0 => ("stands still", STILL_PPM),
        1 | 2 => ("is 0.9 % fast", OFF_PPM),
        _ => ("is 0.9 % slow", -OFF_PPM),
    };
    order(cluster, &targets, ORDER, &ppm)?;
    Ok((format!("clock of {role} {how}"), targets))
}
