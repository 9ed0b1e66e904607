//! Eviction and revocation of Redis connections, over loopback sockets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use oarlock_service::Service;
use oarlock_service::access::PresentedCredential;
use oarlock_service::access::caller::Caller;
use oarlock_service::gateway::admin::tokens::{CredentialKind, NewCredential};
use oarlock_service::identity::accounts::Resource;
use oarlock_service::identity::auth::credential::Quotas;
use oarlock_service::identity::auth::identity::{IdentityEdit, JwtEdit};
use oarlock_service::identity::auth::permission::Permission;
use oarlock_service::request::RequestContext;
use oarlock_service::rpc::messages::IdentitiesRequest;
use oarlock_service::single_node;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::net::connections::ConnectionTable;
use crate::net::listener::{Limits, serve};
use crate::net::tcp;
use crate::redis::Redis;

struct Client(BufReader<TcpStream>);

impl Client {
    async fn connect(address: SocketAddr) -> Self {
        Self(BufReader::new(TcpStream::connect(address).await.expect("the connection opens")))
    }

    /// Sends inline commands, and returns the next `lines` lines of replies.
    async fn send(&mut self, commands: &str, lines: usize) -> String {
        self.0.write_all(commands.as_bytes()).await.expect("the write succeeds");
        let mut replies = String::new();
        for _ in 0..lines {
            let read = timeout(Duration::from_secs(20), self.0.read_line(&mut replies)).await;
            read.expect("a reply in time").expect("the request is answered");
        }
        replies
    }

    async fn assert_closed(&mut self) {
        assert_eq!(self.send("", 1).await, "");
    }
}

async fn listen(service: &Arc<Service>, connections_max: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let address = listener.local_addr().expect("the socket is bound");
    let limits = Limits::of(&ConnectionTable::default(), connections_max);
    let redis = Redis::new(Arc::clone(service));
    tokio::spawn(serve(
        tcp::acceptor(listener, None),
        Arc::new(redis),
        limits,
        Box::pin(std::future::pending()),
    ));
    address
}

/// Creates a token with all permissions. Returns its secret and its caller.
async fn token(service: &Service, creator: Caller, name: &str) -> (String, Caller) {
    let (name, rights) = (name.to_owned(), Permission::all());
    let quotas = Quotas::default();
    let wanted = NewCredential { name, kind: CredentialKind::Token, rights, ttl_ms: None, quotas };
    let (request, is_first) = (RequestContext::new(creator), !service.requires_credentials());
    let created = service.create_credential(&request, wanted, is_first).await;
    let text = created
        .expect("the request is answered")
        .expect("the token is created")
        .1
        .expect("the token has a key")
        .to_text();
    let caller = service.identify(PresentedCredential::Token(&text), format_args!("test"));
    (text, caller.expect("the caller is known"))
}

#[tokio::test]
async fn full_listener_evicts_idle_client_but_not_subscriber() {
    let address = listen(&single_node::service(), 2).await;
    let mut subscriber = Client::connect(address).await;
    subscriber.send("subscribe news\r\n", 6).await;
    let mut idle = Client::connect(address).await;
    idle.send("ping\r\n", 1).await;
    let mut new = Client::connect(address).await;
    assert_eq!(new.send("publish news hello\r\n", 1).await, ":1\r\n");
    idle.assert_closed().await;
    assert!(subscriber.send("", 7).await.ends_with("hello\r\n"));
    new.send("subscribe news\r\n", 6).await;
    let rejected = Client::connect(address).await.send("", 1).await;
    assert_eq!(rejected, "-ERR max number of clients reached\r\n");
}

#[tokio::test]
async fn client_beyond_connection_quota_can_renew_but_not_subscribe() {
    let service = single_node::service();
    let (_, admin) = token(&service, Caller::default(), "admin").await;
    let (team, _) = token(&service, admin.clone(), "team").await;
    let quotas = vec![(Resource::Connections, Some(1))];
    let edits =
        vec![IdentityEdit { name: "team".to_owned(), rights: None, quotas, jwt: JwtEdit::Keep }];
    let change = IdentitiesRequest { edits, ..IdentitiesRequest::default() };
    let changed = service.change_identities(&RequestContext::new(admin), change).await;
    assert!(matches!(changed, Ok(Ok(_))), "{changed:?}");
    let address = listen(&service, 100).await;
    let mut subscriber = Client::connect(address).await;
    subscriber.send(&format!("auth {team}\r\nset job me px 30000\r\nsubscribe news\r\n"), 8).await;
    let mut job = Client::connect(address).await;
    let commands = format!("auth {team}\r\npexpire job 30000\r\nsubscribe news\r\n");
    let replies = job.send(&commands, 3).await;
    assert!(replies.starts_with("+OK\r\n:1\r\n-ERR this identity has reached"), "{replies}");
    job.assert_closed().await;
}

#[tokio::test]
async fn revocation_closes_idle_redis_connection() {
    let service = single_node::service();
    let (_, admin) = token(&service, Caller::default(), "admin").await;
    let (team, caller) = token(&service, admin.clone(), "team").await;
    let mut client = Client::connect(listen(&service, 100).await).await;
    assert_eq!(client.send(&format!("auth {team}\r\n"), 1).await, "+OK\r\n");
    let (request, id) = (RequestContext::new(admin), caller.id().expect("the caller has an ID"));
    service
        .revoke_credential(&request, &id)
        .await
        .expect("the request is answered")
        .expect("the token is revoked");
    client.assert_closed().await;
}
