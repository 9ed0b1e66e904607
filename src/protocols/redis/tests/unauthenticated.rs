//! Tests of the limits for clients that have not authenticated.

use std::sync::Arc;

use oarlock_service::Options;
use oarlock_service::auth::credential::Quotas;
use oarlock_service::auth::right::Right;
use oarlock_service::called::tokens::NewCredential;
use oarlock_service::request::Request;
use oarlock_service::solo::{self, Solo};

use super::{Node, Redis};

#[tokio::test(start_paused = true)]
async fn unauthenticated_client_has_small_input_limit() {
    let solo = Solo::new();
    let service = solo::serve_with(&solo, Options { auth_required: true, ..Options::default() });
    let redis = Redis::new(Arc::clone(&service), || 1_800_000_000_000);
    let node = Node { solo, service, redis };
    let admin = NewCredential {
        name: "admin".to_owned(),
        certificate: false,
        rights: Right::all(),
        ttl_ms: None,
        quotas: Quotas::default(),
    };
    let made = node.service.create_credential(&Request::default(), admin, true).await;
    let (_, key) = made.expect("a response").expect("the first token");
    let login = format!("auth {}\r\n", key.expect("a key").word());
    let long = format!("exists {}\r\n", ["a-key-that-nobody-has"; 1_000].join(" "));

    let mut unauthenticated = node.connect();
    unauthenticated.assert_replies("get k\r\n", "-NOAUTH Authentication required.\r\n").await;
    unauthenticated.send(&long.as_bytes()[..20_000]).await;
    let rejection = "-ERR Protocol error: too long a command before AUTH\r\n";
    assert_eq!(unauthenticated.read_until_closed().await, rejection);

    let mut known = node.connect();
    known.assert_replies(&format!("{login}{long}"), "+OK\r\n:0\r\n").await;
}
