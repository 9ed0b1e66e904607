//! Fault: delays every fsync, like a disk that is about to fail.

use std::time::Duration;

use oarlock_prove::random::Rng;

use super::{pick_targets, set_failpoint};
use crate::cluster::Cluster;

pub(super) const FAILPOINT: &str = "sync";

pub(super) async fn inject(
    cluster: &mut Cluster,
    rng: &mut Rng,
) -> Result<(String, Vec<usize>), String> {
    let (role, targets) = pick_targets(cluster, rng, "all", cluster.machines()).await;
    let takes = Duration::from_millis(50 + rng.below(1_450));
    set_failpoint(cluster, &targets, FAILPOINT, &takes.as_millis())?;
    Ok((format!("syncs of {role} take {takes:?}"), targets))
}
