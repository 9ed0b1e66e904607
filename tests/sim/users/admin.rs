//! The administrator, who prepares the cluster, and inspects it at the end.

use serde_json::json;

use super::connection::Connection;
use super::jobs::{HELD_LOCK, SCHEDULED_LOCK};
use super::recipes::Recipe;
use super::wire::{Request, Response};
use super::{UserEnv, jwt, queues, sleep_ms};
use crate::faults::ordinary::{self, Conditions};
use crate::node::admin_token;
use crate::random::Random;

/// The rate quotas of the users on each node, in requests per second. The polls exceed the lowest.
const RATE_QUOTAS: [Option<u64>; 3] = [None, Some(50), Some(10)];

pub(super) struct Admin {
    env: UserEnv,
    connection: Connection,
    random: Random,
}

impl Admin {
    pub(super) fn new(mut connection: Connection, random: Random) -> Self {
        let env = connection.env.clone();
        if env.auth_required {
            connection.set_token(admin_token().to_text());
        }
        Self { env, connection, random }
    }

    pub(super) async fn run(mut self) {
        // A wait that starts earlier would stay on a connection that a flapping link interrupts.
        if self.env.ordinary.is_some() {
            sleep_ms(ordinary::START_MS).await;
        }

        // A retry finds that its first copy holds the lock.
        let body = json!({"owner": "admin", "ttl_ms": null});
        let hold = Request::http(format!("POST /v1/locks/{HELD_LOCK}"), body);
        self.connection.send_until(&hold, is_created).await;

        let token =
            if self.env.auth_required { self.create_credentials().await } else { String::new() };
        // A follower that does not know a new credential yet needs further round trips.
        sleep_ms(self.env.ordinary.map_or(0, Conditions::step_ms_max)).await;
        self.env.access_token.get_or_init(|| token);
    }

    /// Creates the credentials of the users, and returns their access token.
    async fn create_credentials(&mut self) -> String {
        let rights = ["acquire", "inspect", "force"];
        let rate_quota = self.random.pick(&RATE_QUOTAS).filter(|_| self.env.may_have_quota);
        let quotas = json!({"requests_per_second": rate_quota});
        let identities = json!({"identities": [
            {"name": "users", "rights": rights, "quotas": quotas},
            {"name": "shop", "rights": rights, "quotas": quotas, "jwt": jwt::CI.conditions()},
        ]});
        // A change of identities needs an administrator besides the break-glass token.
        self.connection.post("/v1/tokens", json!({"name": "root", "rights": ["admin"]})).await;
        self.connection.post("/v1/issuers", jwt::CI.to_json()).await;
        self.connection.post("/v1/identities", identities).await;
        self.connection.post("/v1/tokens", json!({"name": "users"})).await.text("/access_token")
    }

    pub(super) async fn run_final_checks(mut self) {
        self.wait_until_nothing_is_left().await;

        let history = Request::http(format!("GET /v1/history/{SCHEDULED_LOCK}"), "");
        let history = self.connection.send_until(&history, Response::is_success).await;
        self.env.oracle().check_runs(&history.json("/grants"));

        if self.env.oracle().has_queued_tasks() {
            let listed = queues::read_tasks(&mut self.connection).await;
            self.env.oracle().check_tasks(&listed);
        }
    }

    /// Lists the locks until nothing is held or queued for a client that has gone.
    async fn wait_until_nothing_is_left(&mut self) {
        let list = Request::http("GET /v1/locks?limit=100", "");
        let read_huey = Recipe::Huey.inspect("");
        loop {
            let huey = self.connection.send_until(&read_huey, Response::is_success).await;
            let listing = self.connection.send_until(&list, Response::is_success).await;
            if self.env.oracle().is_clean(&listing.json("/locks"), &huey.body) {
                return;
            }
            sleep_ms(500).await;
        }
    }
}

fn is_created(response: &Response) -> bool {
    response.is_success() || response.status == 409
}
