//! Faults between the clients and the nodes: cut links, and slow or failing name servers.

use super::{Step, TimedStep};
use crate::net::{CLIENT_HOSTS, DnsHealth};
use crate::random::Random;

pub(super) const DNS_FAULTS: [DnsHealth; 3] =
    [DnsHealth::Slow, DnsHealth::Failing, DnsHealth::Silent];

/// Holds back the requests or the responses of some clients. A request then arrives after its
/// client has closed the connection or retried. If the cut is long, the close never arrives.
pub(super) fn cut_links(random: &mut Random, nodes: &[u64], at: u64) -> Vec<TimedStep> {
    let clients = random.some_of(&CLIENT_HOSTS.collect::<Vec<_>>());
    let cuts_requests = random.per_mille(500);
    let mut links = Vec::new();
    for node in random.some_of(nodes) {
        let link = |client: &u64| if cuts_requests { (*client, node) } else { (node, *client) };
        links.extend(clients.iter().map(link));
    }
    let until = at + random.within(300, 13_000);
    vec![(at, Step::Cut(links.clone())), (until, Step::Heal(links))]
}

pub(super) fn dns(random: &mut Random, _: &[u64], at: u64) -> Vec<TimedStep> {
    let until = at + random.within(2_000, 15_000);
    vec![(at, Step::Dns(*random.pick(&DNS_FAULTS))), (until, Step::Dns(DnsHealth::Healthy))]
}
