//! Delays, packet loss and connection resets on all links for a while.

use super::{Step, TimedStep};
use crate::net::{HEALTHY_LINKS, LinkQuality};
use crate::random::Random;

pub(super) fn plan(random: &mut Random, _: &[u64], at: u64) -> Vec<TimedStep> {
    let slowest = *random.pick(&[5, 30, 150, 700]);
    let link_quality = LinkQuality {
        delay_ms: (1, slowest),
        lost_per_mille: *random.pick(&[0, 20, 150]),
        broken_per_mille: *random.pick(&[0, 0, 5, 30]),
    };
    let until = at + random.within(500, 6_000);
    vec![(at, Step::LinkQuality(link_quality)), (until, Step::LinkQuality(HEALTHY_LINKS))]
}
