//! Tests against nodes that accept connections but never respond. A client that depends on such a
//! node fails at its deadline, which is far longer than a slow host needs. `hedge.rs` tests the
//! exact timing.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_client::wire::{
    AccessTokenRequest, AcquireManyRequest, AcquireRequest, ClaimRequest, FirstTokenRequest,
    HandOverRequest, InvitationRequest, SessionRequest,
};
use oarlock_client::{Client, ClientError, Identity, ListOptions, Options, Queued, request_id};
use oarlock_crypto::provider;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

const GRANT: &str = r#"{"lease_id":"0123456789abcdef0123456789abcdef","lock":"a","mode":"exclusive","owner":"me","token":7,"ttl_ms":1000,"remaining_ms":990,"waited_ms":0}"#;
const NO: &str =
    r#"{"type":"lock-held","title":"t","status":409,"detail":"held","outcome":"not_done"}"#;

const DEADLINE: Duration = Duration::from_mins(1);

/// The fake node's reaction to a request.
enum Reply {
    Json(u16, &'static str),
    /// Events, each after a pause. The stream then stays open and silent.
    Events(Vec<(Duration, String)>),
    Silence,
    HangsUp,
}

struct Node {
    address: String,
    received: Arc<Mutex<Vec<String>>>,
    /// While this is set the node reads nothing.
    is_suspended: Arc<AtomicBool>,
}

impl Node {
    async fn start(reply: impl Fn(&str) -> Reply + Send + Sync + 'static) -> Self {
        Self::behind(None, reply).await
    }

    async fn behind(
        tls: Option<TlsAcceptor>,
        reply: impl Fn(&str) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound").to_string();
        let (received, is_suspended) = (Arc::default(), Arc::new(AtomicBool::new(false)));
        let node = Self { address, received, is_suspended };
        let (received, is_suspended) = (Arc::clone(&node.received), Arc::clone(&node.is_suspended));
        let reply = Arc::new(reply);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (received, is_suspended) = (Arc::clone(&received), Arc::clone(&is_suspended));
                let (reply, tls) = (Arc::clone(&reply), tls.clone());
                tokio::spawn(async move {
                    let answer = |request: &str| {
                        if is_suspended.load(Relaxed) {
                            return Reply::Silence;
                        }
                        received.lock().expect("no thread panicked").push(request.to_owned());
                        reply(request)
                    };
                    match tls {
                        None => serve(stream, answer).await,
                        Some(tls) => {
                            if let Ok(stream) = tls.accept(stream).await {
                                serve(stream, answer).await;
                            }
                        }
                    }
                });
            }
        });
        node
    }

    /// A node that rejects every request, which proves that the request arrived.
    async fn refusing() -> Self {
        Self::start(|request| {
            if request.starts_with("GET /livez") {
                Reply::Json(200, "{}")
            } else {
                Reply::Json(409, NO)
            }
        })
        .await
    }

    async fn silent() -> Self {
        Self::start(|_| Reply::Silence).await
    }

    fn received(&self) -> Vec<String> {
        self.received.lock().expect("no thread panicked").clone()
    }
}

/// Reads one request after the other.
async fn serve(mut stream: impl AsyncRead + AsyncWrite + Unpin, answer: impl Fn(&str) -> Reply) {
    let mut bytes = Vec::new();
    loop {
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let body = text.split_once("\r\n\r\n").map(|(head, body)| {
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            (length.map_or(0, |length| length.parse().expect("the length parses")), body.len())
        });
        if body.is_none_or(|(length, read)| read < length) {
            match stream.read_buf(&mut bytes).await {
                Ok(1..) => continue,
                Ok(0) | Err(_) => return,
            }
        }
        bytes.clear();
        match answer(&text) {
            Reply::Json(status, body) => {
                let length = body.len();
                let head = format!("HTTP/1.1 {status} x\r\ncontent-length: {length}\r\n\r\n");
                stream.write_all((head + body).as_bytes()).await.expect("the write succeeds");
                stream.flush().await.expect("the response is flushed");
            }
            Reply::Events(events) => {
                let head = "HTTP/1.1 200 x\r\ncontent-type: text/event-stream\r\n\r\n";
                stream.write_all(head.as_bytes()).await.expect("the write succeeds");
                for (pause, event) in events {
                    sleep(pause).await;
                    if stream.write_all(event.as_bytes()).await.is_err() {
                        return;
                    }
                }
                std::future::pending::<()>().await;
            }
            Reply::Silence => std::future::pending().await,
            Reply::HangsUp => return,
        }
    }
}

fn client_of(nodes: &[&Node]) -> Client {
    let endpoints = nodes.iter().map(|node| node.address.clone()).collect();
    Client::new(Options { endpoints, deadline: DEADLINE, ..Options::default() })
}

fn event(kind: &str, data: &str) -> String {
    format!("event: {kind}\ndata: {data}\n\n")
}

fn request(wait_ms: u64) -> AcquireRequest {
    let text = format!(r#"{{"owner":"me","ttl_ms":1000,"wait_ms":{wait_ms}}}"#);
    serde_json::from_str(&text).expect("the JSON parses")
}

fn request_id_in(text: &str) -> String {
    let (_, rest) = text.split_once("\"request_id\":\"").expect("the request has an ID");
    rest[..36].to_owned()
}

type Ask = fn(&Client) -> Pin<Box<dyn Future<Output = Option<ClientError>> + '_>>;

macro_rules! calls {
    ($($client:ident => $call:expr;)*) => {
        vec![$((stringify!($call), (|$client| Box::pin(async move { $call.await.err() })) as Ask)),*]
    };
}

fn every_call() -> Vec<(&'static str, Ask)> {
    calls! {
        client => client.acquire("a", request(0));
        client => client.acquire("a", request(1_000));
        client => client.acquire_locks(AcquireManyRequest::default().into(), |_| {});
        client => client.acquire_locks(
            AcquireManyRequest { wait_ms: Some(1_000), ..Default::default() }.into(), |_| {}
        );
        client => client.hand_over("0", HandOverRequest::default());
        client => client.renew("0");
        client => client.release("0");
        client => client.inspect("a", false);
        client => client.list("", ListOptions { limit: Some(1), ..ListOptions::default() });
        client => client.list("", ListOptions { stale: true, ..ListOptions::default() });
        client => client.force_release("a", None, "why", None);
        client => client.force_release("a", Some(7), "why", None);
        client => client.fence("a", 7);
        client => client.value("a");
        client => client.set_value("a", "0", "v");
        client => client.delete_value("a", "0");
        client => client.history("a", None, 1);
        client => client.history_stale("a", 1);
        client => client.grant_of_token(7);
        client => client.open_session(SessionRequest::default());
        client => client.renew_session("0");
        client => client.session("0");
        client => client.close_session("0");
        client => client.cluster();
        client => client.transfer_leader(None);
        client => client.transfer_leader(Some(1));
        client => client.members();
        client => client.invite(&InvitationRequest::default());
        client => client.promote(4);
        client => client.remove_member(4, false);
        client => client.replace_member(4, 5);
        client => client.tokens();
        client => client.create_token(&AccessTokenRequest::default());
        client => client.first_token(&FirstTokenRequest::default());
        client => client.revoke_token("0");
        client => client.metrics();
        client => client.backup();
        client => client.confirm_backup();
        client => async { client.watch("a", None).next().await };
    }
}

#[tokio::test]
async fn every_request_fails_over_from_unresponsive_node() {
    let (silent, good) = (Node::silent().await, Node::refusing().await);
    for (call, ask) in every_call() {
        let answer = ask(&client_of(&[&silent, &good])).await;
        assert!(matches!(answer, Some(ClientError::Refused(_))), "{call}: {answer:?}");
    }
}

#[tokio::test]
async fn non_idempotent_request_is_sent_once_to_live_node() {
    let (silent, good) = (Node::silent().await, Node::refusing().await);
    let client = client_of(&[&silent, &good]);
    let refused = client.force_release("a", None, "why", None).await;
    assert!(matches!(refused, Err(ClientError::Refused(_))), "{refused:?}");
    let sent = |node: &Node| {
        node.received().iter().filter(|request| request.starts_with("DELETE")).count()
    };
    assert_eq!((sent(&silent), sent(&good)), (0, 1));
    // A node that receives the request and disconnects leaves the outcome unknown.
    let torn = Node::start(|request| {
        if request.starts_with("GET") { Reply::Json(200, "{}") } else { Reply::HangsUp }
    });
    let torn = torn.await;
    let unknown = client_of(&[&torn, &good]).force_release("a", None, "why", None).await;
    let Err(ClientError::Unknown(why)) = unknown else { panic!("{unknown:?}") };
    let why = why.to_string();
    assert!(why.contains(&torn.address), "{why}");
    assert_eq!(sent(&good), 1, "no other node gets it");
}

#[tokio::test]
async fn renewal_fails_over_when_pooled_connection_hangs() {
    let [first, second] = [(); 2].map(|()| Node::start(|_| Reply::Json(200, GRANT)));
    let (first, second) = (first.await, second.await);
    let client = client_of(&[&first, &second]);
    client.acquire("a", request(0)).await.expect("the lock is granted");
    client.renew("0").await.expect("the lease is renewed");
    assert_eq!(
        (first.received().len(), second.received().len()),
        (2, 0),
        "a node that answers is kept"
    );
    // The node hangs on the pooled connection.
    first.is_suspended.store(true, Relaxed);
    client.renew("0").await.expect("the other node renews the lease");
    assert_ne!(second.received(), [] as [String; 0]);
}

#[tokio::test]
async fn renewal_after_cancelled_renewal_uses_another_node() {
    let silent = Node::silent().await;
    let good = Node::start(|_| Reply::Json(200, GRANT)).await;
    let client = client_of(&[&silent, &good]);
    // Shorter than the hedging delay.
    let limit = Duration::from_millis(100);
    let mut renewed = false;
    for _ in 0..100 {
        renewed |= timeout(limit, client.renew("0")).await.is_ok_and(|renewal| renewal.is_ok());
    }
    assert!(renewed);
}

#[tokio::test]
async fn load_balanced_endpoint_gets_second_connection() {
    let is_first = AtomicBool::new(true);
    let balancer = Node::start(move |_| {
        if is_first.swap(false, Relaxed) { Reply::Silence } else { Reply::Json(200, GRANT) }
    });
    let balancer = balancer.await;
    client_of(&[&balancer]).renew("0").await.expect("the lease is renewed");
}

#[tokio::test]
async fn renewal_behind_one_address_keeps_opening_connections() {
    let requests = AtomicUsize::new(0);
    let balancer = Node::start(move |_| {
        if requests.fetch_add(1, Relaxed) < 3 { Reply::Silence } else { Reply::Json(200, GRANT) }
    });

    // Any other request has three attempts until the first one times out, after 12 s.
    let (endpoints, deadline) = (vec![balancer.await.address], Duration::from_secs(12));
    let client = Client::new(Options { endpoints, deadline, ..Options::default() });
    client.renew("0").await.expect("the lease is renewed");
}

#[tokio::test]
async fn requests_of_one_client_run_concurrently() {
    let node = Node::start(|request| {
        let is_wait = request.starts_with("POST /v1/locks/b");
        if is_wait { Reply::Events(vec![]) } else { Reply::Json(200, GRANT) }
    });
    let node = node.await;
    let client = client_of(&[&node]);
    let renewals = async {
        while node.received().is_empty() {
            tokio::task::yield_now().await;
        }
        for _ in 0..20 {
            client.renew("0").await.expect("the lease is renewed");
        }
    };
    tokio::select! {
        biased;
        granted = client.acquire("b", request(3_600_000)) => panic!("{granted:?}"),
        () = renewals => {}
    }
}

#[tokio::test(start_paused = true)]
async fn wait_fails_over_when_stream_stalls() {
    let place = r#"{"lock":"a","position":1,"estimate_ms":null,"lease_id":"0a","freezes":[],"why":{"cause":"held","text":"t","holders":[],"ahead":0,"reopens_in_ms":null,"estimate_ms":null}}"#;
    let ping = || (Duration::from_secs(10), ": ping\n\n".to_owned());
    let queued = move || (Duration::from_millis(50), event("queued", place));
    let lost = Node::start(move |_| Reply::Events(vec![queued(), ping(), ping(), ping()])).await;
    let good = Node::start(move |_| {
        let granted = (Duration::from_secs(5), event("granted", GRANT));
        Reply::Events(vec![queued(), ping(), granted])
    });
    let good = good.await;
    let (mut places, began) = (Vec::new(), Instant::now());
    let client = client_of(&[&lost, &good]);
    let locks = vec![ClaimRequest { name: "a".to_owned(), ..ClaimRequest::default() }];
    let request = AcquireManyRequest { locks, wait_ms: Some(3_600_000), ..Default::default() };
    let granted = client.acquire_locks(request.into(), |place| places.push(place)).await;
    assert_eq!(granted.expect("the lock is granted").0.leases[0].token, 7);
    // Three pings, the idle timeout, and the wait at the second node.
    assert!(began.elapsed() < Duration::from_secs(30 + 15 + 16), "{:?}", began.elapsed());
    assert!(lost.received()[0].contains(r#""grace_ms":20000"#), "the grace outlasts the silence");
    assert_eq!(request_id_in(&lost.received()[0]), request_id_in(&good.received()[0]));
    let Queued { place, lease_id, .. } = places.last().expect("a position is reported");
    assert_eq!((place.position, lease_id.as_str()), (1, "0a"));
    assert!(!format!("{places:?}").contains("0a"), "a lease id is in no log");
}

#[tokio::test]
async fn rejection_is_finalized_after_ambiguous_attempt() {
    const OVER: &str =
        r#"{"type":"wait-timeout","title":"t","status":409,"detail":"over","outcome":"not_done"}"#;
    const GONE: &str =
        r#"{"type":"lease-gone","title":"t","status":410,"detail":"gone","outcome":"not_done"}"#;
    const OLD: &str =
        r#"{"type":"superseded","title":"t","status":412,"detail":"old","outcome":"not_done"}"#;
    for (status, answer) in [(409, OVER), (410, GONE), (412, OLD), (200, GRANT)] {
        // The first node may have forwarded the request before it failed. The second rejects its
        // copy before that one arrives.
        let torn = Node::start(|_| Reply::HangsUp).await;
        let good = Node::start(move |request| {
            let waits = request.contains(r#""wait_ms":1"#);
            if waits { Reply::Json(status, answer) } else { Reply::Json(409, NO) }
        });
        let good = good.await;
        match client_of(&[&torn, &good]).acquire("a", request(0)).await {
            Ok((lease, _)) => assert_eq!((status, lease.token), (200, 7)),
            Err(ClientError::Refused(why)) if status != 200 => assert_eq!(why.kind, "lock-held"),
            lost => panic!("{lost:?}"),
        }
        let received = good.received();
        assert_eq!(received.len(), 2);
        assert_eq!(request_id_in(&received[0]), request_id_in(&received[1]));
    }
}

#[tokio::test]
async fn rejected_credential_does_not_finalize_rejection() {
    const EXPIRED: &str = r#"{"type":"unauthenticated","title":"t","status":401,"detail":"expired","outcome":"not_done"}"#;
    let torn = Node::start(|_| Reply::HangsUp).await;
    let good = Node::start(|request| {
        let waits = request.contains(r#""wait_ms":1"#);
        if waits { Reply::Json(401, EXPIRED) } else { Reply::Json(409, NO) }
    });
    let good = good.await;

    let result = client_of(&[&torn, &good]).acquire("a", request(0)).await;
    assert!(
        matches!(&result, Err(ClientError::Unknown(why)) if why.to_string().contains("may still grant")),
        "{result:?}"
    );
}

#[tokio::test]
async fn cancelled_acquire_is_finalized_with_short_wait() {
    let is_first = AtomicBool::new(true);
    let node = Node::start(move |_| {
        if is_first.swap(false, Relaxed) { Reply::Silence } else { Reply::Json(409, NO) }
    });
    let node = node.await;
    let arrived = async |count| {
        while node.received().len() < count {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        answer = client_of(&[&node]).lock("a").acquire() => panic!("{answer:?}"),
        () = arrived(1) => {}
    }
    timeout(DEADLINE, arrived(2)).await.expect("the wait ends in time");
    let received = node.received();
    assert!(
        received[0].contains(r#""wait_ms":0"#) && received[1].contains(r#""wait_ms":1"#),
        "{received:?}"
    );
    assert_eq!(request_id_in(&received[0]), request_id_in(&received[1]));
}

#[tokio::test]
async fn wait_succeeds_without_event_stream() {
    let full =
        r#"{"type":"overloaded","title":"t","status":503,"detail":"d","outcome":"not_done"}"#;
    for refuses_streams in [false, true] {
        let node = Node::start(move |request| {
            let is_stream = request.contains("accept: text/event-stream");
            if refuses_streams && is_stream {
                Reply::Json(503, full)
            } else {
                Reply::Json(200, GRANT)
            }
        });
        let granted = client_of(&[&node.await]).acquire("a", request(1_000)).await;
        assert_eq!(granted.expect("the lock is granted").0.token, 7);
    }
}

#[tokio::test]
async fn proxy_error_on_stream_is_unknown() {
    let no_leader =
        r#"{"type":"no-leader","title":"t","status":503,"detail":"d","outcome":"not_done"}"#;
    let proxy = Node::start(move |request| {
        let is_stream = request.contains("accept: text/event-stream");
        Reply::Json(503, if is_stream { "no server" } else { no_leader })
    });
    let endpoints = vec![proxy.await.address];
    let deadline = Duration::from_secs(2);
    let client = Client::new(Options { endpoints, deadline, ..Options::default() });
    let unsure = client.acquire("a", request(1)).await;
    assert!(matches!(unsure, Err(ClientError::Unknown(_))), "{unsure:?}");
}

#[tokio::test]
async fn rejection_event_becomes_client_error() {
    let refused = || Reply::Events(vec![(Duration::ZERO, event("refused", NO))]);
    let node = Node::start(move |_| refused()).await;
    let refused = client_of(&[&node]).acquire("a", request(1_000)).await;
    let Err(ClientError::Refused(problem)) = refused else { panic!("{refused:?}") };
    assert_eq!(problem.kind, "lock-held");
}

#[tokio::test]
async fn error_lists_each_endpoint_with_reason() {
    let silent = Node::silent().await;
    let gone = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let closed = gone.local_addr().expect("the socket is bound").to_string();
    drop(gone);
    let endpoints = vec![closed.clone(), silent.address.clone()];
    let deadline = Duration::from_secs(2);
    let client = Client::new(Options { endpoints, deadline, ..Options::default() });
    let Err(ClientError::Unreachable(why)) = client.cluster().await else {
        panic!("expected `Unreachable`")
    };
    let why = why.to_string();
    assert!(why.contains(&format!("{}: no response within 2 s", silent.address)), "{why}");
    assert!(why.contains(&format!("{closed}: Connection refused")), "{why}");
    assert!(!why.contains("quorum"), "a node reports its status without a quorum: {why}");
    let Err(ClientError::Unknown(why)) = client.renew("0").await else {
        panic!("the outcome of a sent request is unknown")
    };
    let why = why.to_string();
    assert!(why.contains(&silent.address) && why.contains("may have lost its quorum"), "{why}");
    let client = Client::new(Options { endpoints: Vec::new(), deadline, ..Options::default() });
    let Err(ClientError::Unreachable(why)) = client.cluster().await else {
        panic!("expected `Unreachable`")
    };
    let why = why.to_string();
    assert_eq!(why, "no endpoint is configured");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_without_a_leader_is_not_flooded() {
    let no_leader = r#"{"type":"no-leader","title":"t","status":503,"detail":"no leader","outcome":"not_done"}"#;
    let [one, two] = [(); 2].map(|()| Node::start(move |_| Reply::Json(503, no_leader)));
    let (one, two) = (one.await, two.await);
    let client = client_of(&[&one, &two]);
    let Err(ClientError::Unreachable(why)) = client.acquire("a", request(0)).await else {
        panic!("no leader, and nothing done")
    };
    let why = why.to_string();
    assert!(why.starts_with("no reachable node has a leader with a quorum ("), "{why}");
    // One minute of backoff that grows from 50 ms to 1 s.
    let asked = one.received().len() + two.received().len();
    assert!((2..=300).contains(&asked), "{asked} requests");
}

/// Returns a CA certificate, and an acceptor with a server certificate from that CA.
fn authority() -> (String, TlsAcceptor) {
    let key = KeyPair::generate().expect("a key is generated");
    let mut params = CertificateParams::new(Vec::new()).expect("the names are valid");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = params.self_signed(&key).expect("the certificate is signed").pem();
    let issuer = Issuer::new(params, key);
    let key = KeyPair::generate().expect("a key is generated");
    let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).expect("the names are valid");
    let certificate = params.signed_by(&key, &issuer).expect("the certificate is signed");
    let key = PrivateKeyDer::try_from(key.serialize_der()).expect("the key is valid");
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("TLS versions are supported")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .expect("a certificate and its key");
    (authority, TlsAcceptor::from(Arc::new(config)))
}

#[tokio::test]
async fn renewals_pass_a_node_that_hangs_in_the_tls_handshake() {
    let (pem, tls) = authority();
    let hangs = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let good = Node::behind(Some(tls), |_| Reply::Json(200, GRANT)).await;
    let silent = hangs.local_addr().expect("the socket is bound");
    let endpoints = vec![format!("https://{silent}/"), format!("https://{}/", good.address)];
    let identity = Identity::default().with_tls(pem.as_bytes(), None).expect("the CA is created");
    let client = Client::new(Options { endpoints, identity, deadline: DEADLINE });
    client.renew("0").await.expect("the lease is renewed");
}

#[tokio::test]
async fn slow_tls_handshake_is_not_discarded() {
    let (pem, tls) = authority();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let endpoints = vec![listener.local_addr().expect("the socket is bound").to_string()];
    let identity = Identity::default().with_tls(pem.as_bytes(), None).expect("the CA is created");
    let client = Client::new(Options { endpoints, identity, deadline: DEADLINE });

    // The node responds on the first connection only after the client has given up a later one.
    tokio::spawn(async move {
        let (first, _) = listener.accept().await.expect("a client connects");
        let (mut second, _) = listener.accept().await.expect("the client hedges");
        let _closed = second.read_to_end(&mut Vec::new()).await;
        let stream = tls.accept(first).await.expect("the client still waits");
        serve(stream, |_| Reply::Json(200, GRANT)).await;
    });
    client.renew("0").await.expect("the lease is renewed");
}

#[tokio::test]
async fn all_certificates_of_a_file_are_used_whatever_editors_added_to_it() {
    let ((other, _), (pem, tls)) = (authority(), authority());
    let good = Node::behind(Some(tls), |_| Reply::Json(200, GRANT)).await;
    let windows = pem.replace('\n', "\r\n");
    for file in [
        format!("\u{feff}{pem}"),
        format!("\u{feff}{windows}{other}"),
        format!("{other}\u{feff}{windows}"),
        format!("Authority of the cluster\n{}", pem.replace('\n', "  \n\n")),
        format!("{}{pem}", other.trim_end()),
    ] {
        let identity =
            Identity::default().with_tls(file.as_bytes(), None).expect("the CA is created");
        let endpoints = vec![good.address.clone()];
        let client = Client::new(Options { endpoints, identity, deadline: DEADLINE });
        client.renew("0").await.unwrap_or_else(|error| panic!("{error}:\n{file}"));
    }
    let utf16: Vec<u8> = pem.encode_utf16().flat_map(u16::to_le_bytes).collect();
    Identity::default().with_tls(&utf16, None).expect_err("UTF-16 is rejected");
}

#[test]
fn a_token_is_read_from_a_file_of_any_editor() {
    let bearer = |token: &str| {
        let identity = Identity::default().with_token(token);
        identity.map(|identity| identity.bearer().map(str::to_owned))
    };
    for file in ["oarkey1-s", "\u{feff}oarkey1-s\r\n", " \"oarkey1-s\" \n"] {
        assert_eq!(bearer(file), Ok(Some("Bearer oarkey1-s".to_owned())), "{file:?}");
    }
    assert_eq!(bearer("\r\n"), Ok(None), "an empty file holds no token");
    assert!(bearer("o\0a\0").is_err_and(|error| error.0.contains("UTF-8")));
    assert_ne!(request_id(), request_id());
}

#[tokio::test]
async fn non_idempotent_request_is_unknown_after_proxy_error() {
    let node = Node::start(|request| match request {
        request if request.starts_with("GET /livez") => Reply::Json(200, "{}"),
        _ => Reply::Json(503, "upstream connection termination"),
    });
    let node = node.await;
    let forced = client_of(&[&node]).force_release("a", None, "stuck", None).await;
    assert!(matches!(forced, Err(ClientError::Unknown(_))), "{forced:?}");
    let received = node.received.lock().expect("no thread panicked");
    assert_eq!(
        received.iter().filter(|request| request.starts_with("DELETE")).count(),
        1,
        "{received:?}"
    );
}

#[tokio::test]
async fn quickly_cancelled_requests_eventually_fail_over() {
    let silent = Node::start(|_| Reply::Silence).await;
    let lively = Node::start(|_| Reply::Json(200, GRANT)).await;
    let client = client_of(&[&silent, &lively]);
    let moment = Duration::from_millis(20);
    let tries = async { while timeout(moment, client.acquire("a", request(0))).await.is_err() {} };
    timeout(DEADLINE, tries).await.expect("the other node answers");
}
