//! Tests what clients see while a node waits for others at its first start.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::{get_text, read_to_end, send_request};

const DEADLINE: Duration = Duration::from_secs(30);

#[test]
fn node_that_waits_to_bootstrap_says_so_and_serves_afterwards() {
    let mut cluster = Cluster::configured("");
    let redis_address = cluster.enable_redis(1);
    cluster.restart(1);

    let api = cluster.api(1).to_owned();
    let alive = eventually("the node listens", || get_text(&api, "/livez", DEADLINE).ok());
    assert!(alive.ends_with("alive\n"), "{alive}");

    let acquire = r#"{"owner":"me","ttl_ms":600000}"#;
    for (method, path, body) in [("GET", "/readyz", ""), ("POST", "/v1/locks/a", acquire)] {
        let response = send_request(&api, method, path, body, DEADLINE).expect("a response");
        assert_eq!((response.status, response.text("outcome").as_str()), (503, "not_done"));
        assert!(response.text("detail").contains("waiting to bootstrap"), "{response:?}");
    }

    let mut redis = TcpStream::connect(redis_address).expect("the connection opens");
    redis.write_all(b"SET a b\r\n").expect("the write succeeds");
    let reply = read_to_end(redis, DEADLINE).expect("a reply");
    assert!(reply.starts_with("-LOADING") && reply.contains("waiting to bootstrap"), "{reply}");

    (2..=3).for_each(|id| cluster.restart(id));
    cluster.wait_ready(1);
    assert_eq!(cluster.acquire("a", acquire).status, 200);
}

#[test]
fn overlapping_addresses_fail_first_start_before_bootstrap() {
    // The other members never start, so a node that reached the bootstrap would wait for them.
    let mut cluster = Cluster::configured("");
    // A leading zero in the port makes the address another string.
    let same_address = cluster.api(1).replace(':', ":0");
    cluster.add_settings(1, &format!("redis_address = '{same_address}'"));
    cluster.restart(1);
    assert_eq!(cluster.wait_exit(1), 5);
    assert!(cluster.log(1).contains("cannot listen"), "{}", cluster.log(1));
}
