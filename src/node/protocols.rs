//! Mounts the protocols of other lock systems that the `surfaces` setting enables on `api_address`.

use std::sync::Arc;

use oarlock_protocols::http::MountedProtocols;
use oarlock_protocols::lockgate::Lockgate;
use oarlock_protocols::net::http::HttpProtocol;
use oarlock_protocols::terraform::Terraform;
use oarlock_protocols::tracker::Tracker;
use oarlock_service::Service;

use crate::config::{Config, Protocol};

pub(super) fn mount(
    config: &Config,
    service: &Arc<Service>,
    wall_clock: fn() -> u64,
) -> MountedProtocols {
    config
        .surfaces
        .iter()
        .map(|protocol| adapter(*protocol, Arc::clone(service), wall_clock))
        .collect()
}

fn adapter(
    protocol: Protocol,
    service: Arc<Service>,
    wall_clock: fn() -> u64,
) -> Box<dyn HttpProtocol> {
    match protocol {
        Protocol::Lockgate => Box::new(Lockgate::new(service)),
        Protocol::Werf => Box::new(Lockgate::of_werf(service)),
        Protocol::Tracker => Box::new(Tracker::new(service, wall_clock)),
        Protocol::Terraform => Box::new(Terraform::new(service)),
    }
}

#[cfg(test)]
mod tests {
    use oarlock_protocols::http::{Api, App};
    use oarlock_protocols::net::connections::ConnectionSlot;
    use oarlock_protocols::net::protocol::{Peer, Protocol as _};
    use oarlock_protocols::net::slow_reader::WriteTimeoutMode;
    use oarlock_service::gateway::admin::tokens::{CredentialKind, NewCredential};
    use oarlock_service::identity::auth::credential::Quotas;
    use oarlock_service::identity::auth::permission::Permission;
    use oarlock_service::pause_detector::Checkpoint;
    use oarlock_service::request::RequestContext;
    use oarlock_service::single_node;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    const QUOTA: u32 = 5;

    /// A client of all mounted protocols, whose token has a rate quota.
    struct Client {
        api: Api,
        token: String,
    }

    impl Client {
        async fn new() -> Self {
            let service = single_node::service();
            let wanted = NewCredential {
                name: "team".to_owned(),
                kind: CredentialKind::Token,
                rights: Permission::all(),
                ttl_ms: None,
                quotas: Quotas { requests_per_second: Some(QUOTA), ..Quotas::default() },
            };
            let created = service.create_credential(&RequestContext::default(), wanted, true).await;
            let (_, key) = created.expect("the request is answered").expect("the token is created");
            let protocols: [Box<dyn HttpProtocol>; 3] = [
                Box::new(Lockgate::new(Arc::clone(&service))),
                Box::new(Terraform::new(Arc::clone(&service))),
                Box::new(Tracker::new(Arc::clone(&service), || 0)),
            ];
            let app = App::new(service, Arc::new(|_| String::new()));
            let api = Api::new(app).mount(Arc::new(protocols));
            Self { api, token: key.expect("the token has a key").to_text() }
        }

        /// Sends a request, such as `GET /livez`, and returns the status and the body.
        async fn send(&self, request: &str, body: &str) -> (u16, String) {
            let (mut client, server) = duplex(1 << 16);
            let peer = Peer {
                address: "127.0.0.1:5".parse().expect("the address parses"),
                local_address: None,
                certificate: None,
                slot: ConnectionSlot::default(),
                write_timeout: WriteTimeoutMode::default(),
                connected_after: Checkpoint::default(),
            };
            let never = std::future::pending();
            tokio::spawn(self.api.connection(Box::new(server), peer, Box::pin(never)));
            let text = format!(
                "{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer {}\r\n\
                 content-length: {}\r\n\r\n{body}",
                self.token,
                body.len()
            );
            client.write_all(text.as_bytes()).await.expect("the write succeeds");
            let mut response = String::new();
            client.read_to_string(&mut response).await.expect("the read succeeds");
            let (head, body) = response.split_once("\r\n\r\n").expect("the response has a head");
            (head[9..12].parse().expect("the status parses"), body.to_owned())
        }

        /// Uses up the rate quota, and the separate budget for unknown leases.
        async fn exhaust_quota(&self) {
            for request in ["GET /api/v1alpha1/unlock/unknown", "GET /v1/locks/a"] {
                for _ in 0..QUOTA {
                    self.send(request, "").await;
                }
                assert_eq!(self.send(request, "").await.0, 429, "{request}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn exhausted_rate_quota_allows_upkeep_over_mounted_protocols() {
        let client = Client::new().await;
        let info = r#"{"ID":"one","Who":"me"}"#;
        client.send("LOCK /terraform/a", info).await;
        let (_, handle) = client.send("POST /lockgate/ci/acquire", r#"{"lockName":"a"}"#).await;
        let fields = r#"{"service":"a","environment":"b","resource":"c"}"#;
        let (_, created) = client.send("POST /api/v1alpha1/lock", fields).await;
        let id = created
            .split('"')
            .skip_while(|word| *word != "id")
            .nth(2)
            .expect("the response has an ID");
        let unlock = format!("GET /api/v1alpha1/unlock/{id}");
        for request in ["POST /lockgate/ci/renew-lease", "POST /lockgate/ci/release"] {
            client.exhaust_quota().await;
            assert_eq!(client.send(request, &handle).await.1, "{\"err\":\"\"}\n", "{request}");
        }
        for (request, body, expected) in [
            ("POST /terraform/a", "{}", 429),
            ("POST /terraform/a?ID=other", "{}", 429),
            ("POST /terraform/a?ID=one", "{}", 200),
            ("UNLOCK /terraform/a", info, 200),
            ("UNLOCK /terraform/a", info, 429),
            (&unlock, "", 200),
        ] {
            client.exhaust_quota().await;
            let (status, response) = client.send(request, body).await;
            assert_eq!(status, expected, "{request}: {response}");
        }
    }
}
