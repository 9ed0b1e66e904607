//! A credential is revoked while a follower receives no entries, but still reaches the leader. No
//! later request with that credential may succeed there (reported as `access`).
//!
//! The follower either forwards a request, which the leader has to authorize again, or catches up
//! and serves it itself. It may serve stale reads only until it has the revocation, which arrives
//! in an entry or in a snapshot.

use futures_util::future::join_all;
use serde_json::json;

use super::{Director, links};
use crate::faults::Step;
use crate::node::admin_token;
use crate::users::connection::Connection;
use crate::users::jobs::HELD_LOCK;
use crate::users::jwt::Issuer;
use crate::users::sleep_ms;
use crate::users::wire::{Request, Response};

/// The range of the time for which the follower lags after the revocation.
const LAG_MS: (u64, u64) = (100, 700);

/// The time within which a node acts on a revocation that it has applied.
const REACTION_MS: u64 = 1_000;

/// Probability, per mille, that the follower gets the revocation in a snapshot.
const SNAPSHOT_PER_MILLE: u64 = 400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Revocation {
    Token,
    /// The access token stays valid, but only for other locks.
    Permissions,
    JwtIdentity,
}

pub(super) async fn run(director: &mut Director) {
    let (leader, follower) = (director.leader, director.draw_followers()[0]);
    let revocations = [Revocation::Token, Revocation::Permissions, Revocation::JwtIdentity];
    let revocation = *director.random.pick(&revocations);
    let mut admin = director.connection_to(leader);
    admin.set_token(admin_token().to_text());
    let name = director.unique_name("guest");
    let (token, revoke) = create_credential(&mut admin, &name, revocation).await;

    let mut probes = Vec::new();
    for (request, is_stale) in requests(revocation) {
        let mut connection = director.connection_to(follower);
        connection.set_token(token.clone());
        probes.push(Probe { connection, request, is_stale, revocation });
    }
    // These connections have authenticated before the revocation, and fill the follower's caches.
    let used = probes.iter_mut().filter(|_| director.random.per_mille(500));
    join_all(used.map(Probe::succeeds).collect::<Vec<_>>()).await;

    let cluster = &director.cluster;
    cluster.step(Step::StallReplication(links(&director.env.nodes, &[follower]))).await;
    admin.send_until(&revoke, Response::is_decided).await;
    let revoked_index = cluster.with(|cluster| cluster.newest_index()).await;

    // A request that waits for the snapshot makes the follower look at it, which could hide a bug.
    let needs_snapshot = director.random.per_mille(SNAPSHOT_PER_MILLE);
    let probes_early = !needs_snapshot || director.random.per_mille(500);
    if needs_snapshot && cluster.purge_log_beyond(leader, follower).await {
        director.env.coverage.reach("a revocation that arrived in a snapshot");
    }
    let lag_ms = director.random.within(LAG_MS.0, LAG_MS.1);
    let early = probes.iter_mut().filter(|probe| probes_early && !probe.is_stale);
    let early = join_all(early.map(|probe| probe.check("lags")).collect::<Vec<_>>());
    tokio::join!(biased; early, async {
        sleep_ms(lag_ms).await;
        cluster.heal().await;
    });

    if cluster
        .wait_until(move |cluster| cluster.process(follower).applied_index() >= revoked_index)
        .await
    {
        sleep_ms(REACTION_MS).await;
        join_all(probes.iter_mut().map(|probe| probe.check("has caught up"))).await;
    }
}

/// Creates a credential, and returns its bearer token and the request that revokes it.
async fn create_credential(
    admin: &mut Connection,
    name: &str,
    revocation: Revocation,
) -> (String, Request) {
    if revocation == Revocation::JwtIdentity {
        let issuer = Issuer { name, host: name };
        let identity =
            json!({"name": name, "rights": ["acquire", "inspect"], "jwt": issuer.conditions()});
        admin.post("/v1/issuers", issuer.to_json()).await;
        admin.post("/v1/identities", json!({"identities": [identity]})).await;
        let remove = Request::http("POST /v1/identities", json!({"remove": [name]}));
        return (issuer.sign(name, 3_600), remove);
    }

    let body = json!({"name": name, "rights": ["acquire", "inspect", "admin"]});
    let created = admin.post("/v1/tokens", body).await;
    let revoke = if revocation == Revocation::Token {
        Request::http(format!("DELETE /v1/tokens/{}", created.text("/token_id")), "")
    } else {
        let identity = json!({"name": name, "rights": ["inspect:news/"]});
        Request::http("POST /v1/identities", json!({"identities": [identity]}))
    };
    (created.text("/access_token"), revoke)
}

/// Returns a request for each way in which a follower serves one, and whether it is a stale read.
fn requests(revocation: Revocation) -> Vec<(Request, bool)> {
    let get = |path: &str| Request::http(format!("GET {path}"), "");
    let acquire = json!({"owner": "guest", "ttl_ms": 100, "mode": "shared"});
    let set = ["SET", "visit", "1", "PX", "100"];
    let mut fresh = vec![
        // The leader serves these.
        Request::http("POST /v1/locks/visit", &acquire),
        Request::http("POST /v1/sessions", json!({"owner": "guest", "ttl_ms": 1_000})),
        Request::http("POST /v1/identities", json!({"dry_run": true})),
        Request::redis(&set),
        Request::pipeline(&[&set, &set]),
        Request::redis(&["INCR", "visits"]),
        Request::redis(&["GET", "visit"]),
        get(&format!("/v1/locks?prefix={HELD_LOCK}")),
        // The follower serves these, or a part of them, after it has caught up.
        Request::http("POST /v1/locks/visit?dry_run=true", &acquire),
        get(&format!("/v1/locks/{HELD_LOCK}")),
        get(&format!("/v1/overview?prefix={HELD_LOCK}")),
        get(&format!("/v1/history?prefix={HELD_LOCK}")),
        get(&format!("/v1/metrics?prefix={HELD_LOCK}")),
        get("/v1/tokens"),
    ];
    if revocation != Revocation::Permissions {
        fresh.extend(["/v1/whoami", "/v1/usage", "/v1/identities", "/v1/issuers"].map(get));
    }

    let stale = [
        get(&format!("/v1/locks/{HELD_LOCK}?consistency=stale")),
        get(&format!("/v1/overview?prefix={HELD_LOCK}&consistency=stale")),
    ];
    fresh.into_iter().map(|request| (request, false)).chain(stale.map(|it| (it, true))).collect()
}

/// A request with the credential, on a connection of its own to the follower.
struct Probe {
    connection: Connection,
    request: Request,
    is_stale: bool,
    revocation: Revocation,
}

impl Probe {
    async fn succeeds(&mut self) -> bool {
        self.connection.send(&self.request).await.is_ok_and(|response| response.is_success())
    }

    /// Sends the request after the revocation. `state` describes the follower.
    async fn check(&mut self, state: &str) {
        let has_succeeded = self.succeeds().await;
        let Self { connection, request, revocation, .. } = self;
        connection.env.coverage.reach("a revoked credential sent to a lagging follower");
        if has_succeeded {
            let why = format!(
                "a follower that {state} serves {request:?} after the revocation of {revocation:?}"
            );
            connection.env.oracle().report(format!("access: {why}"));
        }
    }
}
