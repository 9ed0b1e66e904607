//! Tests the webhook of `oarlock gate`, which reads only oarlock. The tests that need a Kubernetes
//! API server are in `tests/deploy/kubernetes/test_gate.py`.

use std::net::TcpListener;
use std::process::Child;
use std::thread;

use serde_json::json;

use crate::cli::named_holders::{Shell, assert_contains};
use crate::support::cluster::{Cluster, WAIT_TIMEOUT, eventually, free_address};
use crate::support::http::send_request;

/// Equals `HOLDERS_MAX` in `src/service/read/queries.rs`. The gate finds any later holders in the
/// lock's history.
const HOLDERS_LISTED_MAX: usize = 1_000;

/// An `oarlock gate` process for the namespace `shop`, which is killed on drop.
struct Gate {
    process: Child,
    address: String,
}

impl Gate {
    /// Starts the gate with an API server that closes every connection, as in an outage.
    fn start(shell: &Shell, cluster: &Cluster, lock: &str) -> Self {
        let api_server = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let api_address = api_server.local_addr().expect("the socket is bound");
        thread::spawn(move || api_server.incoming().for_each(drop));

        let address = free_address();
        let process = shell.start(&format!(
            "env OARLOCK_ENDPOINTS={} oarlock gate --namespace shop={lock} --listen {address} \
             --kube-url http://{api_address}",
            cluster.api(1)
        ));
        Self { process, address }
    }

    /// Returns the status of the webhook for a rollout with this fencing token. Retries until the
    /// gate listens and has read the lock.
    fn webhook_status(&self, token: u64) -> u16 {
        let body = json!({ "metadata": { "oarlock/token": token.to_string() } }).to_string();
        eventually("the webhook decides", || {
            let response = send_request(&self.address, "POST", "/gate/shop", &body, WAIT_TIMEOUT);
            Some(response.ok()?.status).filter(|status| *status != 503)
        })
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn gate_rejects_token_of_kept_lock_among_many_holders() {
    let shell = Shell::new();
    let cluster = Cluster::single();
    let run_expecting = |code, arguments: &str| {
        let endpoint = cluster.api(1);
        shell.run_expecting(code, &format!("OARLOCK_ENDPOINTS={endpoint} oarlock {arguments}"))
    };
    let inspect = || cluster.retry_request("GET", "/v1/locks/prod/shop", "");
    let acquire = || {
        let lease =
            cluster.acquire("prod/shop", r#"{"owner":"me","ttl_ms":3600000,"mode":"shared"}"#);
        assert_eq!(lease.status, 200, "{lease:?}");
        lease.number("token")
    };
    let keep = || {
        let printed = run_expecting(1, "run prod/shop --shared --on-failure keep -- false");
        assert_contains(&printed, "prod/shop stays locked");
        inspect().number("last_token")
    };

    // The lock lists only its oldest holders, so the last two grants are only in its history.
    let listed_kept_token = keep();
    let listed_token = acquire();
    for _ in 2..HOLDERS_LISTED_MAX {
        acquire();
    }
    let unlisted_kept_token = keep();
    let unlisted_token = acquire();
    let lock = inspect();
    let listed = lock.body["holders"].as_array().expect("`holders` is an array");
    assert!(listed.iter().all(|holder| holder["token"] != unlisted_kept_token));

    run_expecting(0, "freeze prod/shop --for 1h --reason test");
    let gate = Gate::start(&shell, &cluster, "prod/shop");
    assert_eq!(gate.webhook_status(listed_token), 200);
    assert_eq!(gate.webhook_status(unlisted_token), 200);
    assert_eq!(gate.webhook_status(listed_kept_token), 409);
    assert_eq!(gate.webhook_status(unlisted_kept_token), 409);
}
