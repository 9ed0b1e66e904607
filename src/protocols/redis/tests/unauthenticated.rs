//! Tests of the limits for clients that have not authenticated.

use std::sync::Arc;

use oarlock_service::Options;
use oarlock_service::gateway::admin::tokens::{CredentialKind, NewCredential};
use oarlock_service::identity::auth::credential::Quotas;
use oarlock_service::identity::auth::permission::Permission;
use oarlock_service::request::RequestContext;
use oarlock_service::single_node::{self, SingleNode};

use super::{Node, Redis};

#[tokio::test(start_paused = true)]
async fn unauthenticated_client_has_small_input_limit() {
    let solo = SingleNode::new();
    let service =
        single_node::serve_with(&solo, Options { auth_required: true, ..Options::default() });
    let redis = Redis::new(Arc::clone(&service));
    let node = Node { solo, service, redis };
    let admin = NewCredential {
        name: "admin".to_owned(),
        kind: CredentialKind::Token,
        rights: Permission::all(),
        ttl_ms: None,
        quotas: Quotas::default(),
    };
    let made = node.service.create_credential(&RequestContext::default(), admin, true).await;
    let (_, key) = made.expect("the request is answered").expect("the token is created");
    let login = format!("auth {}\r\n", key.expect("the token has a key").to_text());
    let long = format!("exists {}\r\n", ["a-key-that-nobody-has"; 1_000].join(" "));

    let mut unauthenticated = node.connect();
    unauthenticated.assert_replies("get k\r\n", "-NOAUTH Authentication required.\r\n").await;
    unauthenticated.send(&long.as_bytes()[..20_000]).await;
    let rejection = "-ERR Protocol error: command too long before AUTH\r\n";
    assert_eq!(unauthenticated.read_until_closed().await, rejection);

    let mut known = node.connect();
    known.assert_replies(&format!("{login}{long}"), "+OK\r\n:0\r\n").await;
}
