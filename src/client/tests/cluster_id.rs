//! A client among scripted nodes of several clusters, on a network in memory and a paused clock.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use oarlock_client::wire::AcquireRequest;
use oarlock_client::{ByteStream, Client, ClientError, Identity, Options};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::io::{DuplexStream, duplex};
use tokio::task::JoinSet;
use tokio::time::Instant;

const OWN: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
const OTHER: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";
const THIRD: &str = "cccccccccccccccccccccccccccccccc";
const TIMEOUT: Duration = Duration::from_secs(15);

const RELEASED: &str = r#"{"released":true,"lease_id":"1","lock":"a"}"#;
const WRONG_CLUSTER: &str =
    r#"{"type":"wrong-cluster","title":"t","status":421,"detail":"d","outcome":"not_done"}"#;

/// What listens at a port.
#[derive(Clone, Copy)]
enum Listener {
    /// A node of this cluster. It responds to a stream's request with a stream that stays silent.
    Node(&'static str),
    /// A node of this cluster, which was restored from a backup of [`OWN`].
    Restored(&'static str),
    /// A node of `oarlock dev`, which sends no ID and rejects every other.
    Dev,
    /// A node of this cluster behind a proxy that drops the ID from requests.
    Stripped(&'static str),
    /// The same for a cluster that was restored from [`THIRD`], which was restored from [`OWN`].
    RestoredAndStripped(&'static str),
    /// Responds with this status and body, once, and is then a node of the own cluster.
    Gateway(u16, &'static str),
    /// A node of the own cluster behind a gateway that routes only `/v1/`.
    OnlyApi,
    Silent,
    Closed,
}

#[derive(Clone, Default)]
struct Network {
    listeners: Arc<Mutex<BTreeMap<u16, Listener>>>,
    /// The cluster and the request line of each request that a node has executed.
    executed: Arc<Mutex<Vec<(&'static str, String)>>>,
}

impl Network {
    /// Replaces the listeners at the ports 1, 2 and so on.
    fn set(&self, listeners: &[Listener]) {
        *self.listeners.lock().expect("no panic") = (1..).zip(listeners.iter().copied()).collect();
    }

    fn listener(&self, port: u16) -> Listener {
        self.listeners.lock().expect("no panic")[&port]
    }

    fn executed_by(&self, cluster: &str) -> usize {
        self.executed.lock().expect("no panic").iter().filter(|(id, _)| *id == cluster).count()
    }

    fn client(&self, identity: Identity) -> Client {
        let ports = self.listeners.lock().expect("no panic").len();
        let endpoints = (1..=ports).map(|port| format!("127.0.0.1:{port}")).collect();
        let network = self.clone();
        let identity = identity.with_connector(Arc::new(move |address: SocketAddr| {
            Box::pin(std::future::ready(network.connect(address.port())))
        }));
        Client::new(Options { endpoints, deadline: TIMEOUT, identity })
    }

    fn connect(&self, port: u16) -> io::Result<Box<dyn ByteStream>> {
        if matches!(self.listener(port), Listener::Closed) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let (client_end, node_end) = duplex(1 << 16);
        tokio::spawn(self.clone().serve(port, node_end));
        Ok(Box::new(client_end))
    }

    /// Serves the requests of one connection. A body counts as the start of the next head.
    async fn serve(self, port: u16, stream: DuplexStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut head = String::new();
        while stream.read_line(&mut head).await? > 0 {
            if head.ends_with("\r\n\r\n") {
                let response = self.respond(port, &std::mem::take(&mut head));
                stream.write_all(response.unwrap_or_default().as_bytes()).await?;
            }
        }
        Ok(())
    }

    fn respond(&self, port: u16, head: &str) -> Option<String> {
        // As behind most gateways, a busy client cannot multiplex its requests.
        if head.starts_with("GET /v1/calls ") {
            return Some(response(404, "", ""));
        }
        let presented = head.lines().find_map(|line| line.strip_prefix("oarlock-cluster: "));
        let (cluster, is_accepted) = match self.listener(port) {
            Listener::Restored(id) if presented == Some(OWN) => {
                let headers = format!("oarlock-cluster: {id}\r\noarlock-restored-from: {OWN}\r\n");
                return Some(response(200, &headers, RELEASED));
            }
            Listener::RestoredAndStripped(id) => {
                let sources = format!("oarlock-restored-from: {THIRD},{OWN}\r\n");
                return Some(response(
                    200,
                    &format!("oarlock-cluster: {id}\r\n{sources}"),
                    RELEASED,
                ));
            }
            Listener::Node(id) | Listener::Restored(id) => {
                (id, presented.is_none_or(|presented| presented == id))
            }
            Listener::Stripped(id) => (id, true),
            Listener::Dev => ("", presented.is_none()),
            Listener::Gateway(status, body) => {
                self.listeners.lock().expect("no panic").insert(port, Listener::Node(OWN));
                return Some(response(status, "", body));
            }
            Listener::OnlyApi if head.contains(" /v1/") => (OWN, true),
            Listener::OnlyApi => {
                return Some("HTTP/1.1 404 X\r\ncontent-length: 0\r\n\r\n".to_owned());
            }
            Listener::Silent | Listener::Closed => return None,
        };

        let id_header = if cluster.is_empty() {
            String::new()
        } else {
            format!("oarlock-cluster: {cluster}\r\n")
        };
        if !is_accepted {
            return Some(response(421, &id_header, WRONG_CLUSTER));
        }
        let request_line = head.lines().next()?.to_owned();
        self.executed.lock().expect("no panic").push((cluster, request_line));
        if head.contains("accept: text/event-stream") {
            return Some(format!(
                "HTTP/1.1 200 OK\r\n{id_header}content-type: text/event-stream\r\n\r\n"
            ));
        }
        Some(response(200, &id_header, RELEASED))
    }
}

fn response(status: u16, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status} X\r\n{headers}connection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    )
}

async fn call(client: &Client) -> Result<(), ClientError> {
    client.release("1").await.map(drop)
}

/// Returns a client that has used its own cluster, and then finds these listeners.
async fn client_that_finds(listeners: &[Listener]) -> (Network, Client) {
    let network = Network::default();
    network.set(&vec![Listener::Node(OWN); listeners.len()]);
    let client = network.client(Identity::default());
    call(&client).await.expect("the own cluster responds");
    network.set(listeners);
    (network, client)
}

fn assert_says_to_restart(error: &ClientError) {
    let message = error.to_string();
    assert!(message.contains(OWN) && message.contains(OTHER), "{message}");
    assert!(message.ends_with("restart this program") && error.is_cluster_replaced(), "{message}");
}

#[tokio::test(start_paused = true)]
async fn client_skips_node_of_another_cluster() {
    for foreign in [Listener::Node(OTHER), Listener::Dev, Listener::Stripped(OTHER)] {
        let (network, client) = client_that_finds(&[foreign, Listener::Node(OWN)]).await;
        call(&client).await.expect("the second endpoint responds");
        assert_eq!(network.executed_by(OWN), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn client_never_uses_replacement_and_says_to_restart() {
    for second in [Listener::Node(OTHER), Listener::Silent, Listener::Closed] {
        let (network, client) = client_that_finds(&[Listener::Node(OTHER), second]).await;
        for _ in 0..3 {
            let started_at = Instant::now();
            assert_says_to_restart(&call(&client).await.expect_err("the own cluster is gone"));
            assert!(started_at.elapsed() >= TIMEOUT, "a foreign response ends no call");
        }
        assert_eq!(network.executed_by(OTHER), 0);

        network.set(&[Listener::Node(OWN); 2]);
        call(&client).await.expect("the own cluster is back");
    }
}

#[tokio::test(start_paused = true)]
async fn every_call_of_busy_client_says_to_restart() {
    let (_network, client) = client_that_finds(&[Listener::Node(OTHER)]).await;
    let mut calls = JoinSet::new();
    for _ in 0..5_000 {
        let client = client.clone();
        calls.spawn(async move { client.inspect("a", false).await });
    }
    for result in calls.join_all().await {
        assert_says_to_restart(&result.expect_err("the own cluster is gone"));
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_its_caller_ends_logs_both_clusters() {
    let (_network, client) = client_that_finds(&[Listener::Node(OTHER)]).await;
    let log = tempfile::NamedTempFile::new().expect("a file is created");
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().expect("the file opens"));
    let _guard = tracing::subscriber::set_default(subscriber.finish());

    tokio::time::timeout(TIMEOUT / 3, call(&client)).await.expect_err("the call still retries");
    let text = std::fs::read_to_string(log.path()).expect("the file is readable");
    assert!([OWN, OTHER, "restart this program"].iter().all(|part| text.contains(part)), "{text}");
}

#[tokio::test(start_paused = true)]
async fn client_follows_restore_behind_gateway_that_drops_its_id() {
    let (_network, client) = client_that_finds(&[Listener::RestoredAndStripped(OTHER)]).await;
    call(&client).await.expect("the response lists the own cluster");
    assert_eq!(client.cluster_id(), OTHER.parse().ok());
}

#[tokio::test(start_paused = true)]
async fn outcome_is_unknown_if_another_cluster_may_have_executed_the_request() {
    let (_network, client) = client_that_finds(&[Listener::Stripped(OTHER)]).await;
    let error = call(&client).await.expect_err("the response is not from the own cluster");
    assert!(matches!(error, ClientError::Unknown(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn gateway_that_does_not_route_liveness_probe_serves_sequential_request() {
    let (network, client) = client_that_finds(&[Listener::OnlyApi]).await;
    client.close_session("1").await.expect_err("the scripted response is that of a release");
    assert_eq!(network.executed_by(OWN), 2);
}

#[tokio::test(start_paused = true)]
async fn client_with_named_cluster_never_changes() {
    let network = Network::default();
    network.set(&[Listener::Node(OTHER)]);
    let client = network.client(Identity::default().with_cluster(OWN.parse().expect("an ID")));
    for _ in 0..2 {
        assert_says_to_restart(&call(&client).await.expect_err("the call is rejected"));
    }
    assert_eq!(network.executed_by(OTHER), 0);

    network.set(&[Listener::Node(OWN)]);
    call(&client).await.expect("the named cluster is back");
}

#[tokio::test(start_paused = true)]
async fn client_that_has_followed_a_restore_rejects_another_of_the_same_backup() {
    let network = Network::default();
    network.set(&[Listener::Restored(OTHER)]);
    let client = network.client(Identity::default().with_cluster(OWN.parse().expect("an ID")));
    call(&client).await.expect("the first restore accepts the named ID");

    network.set(&[Listener::Restored(THIRD)]);
    for _ in 0..2 {
        assert!(call(&client).await.expect_err("the restores are unrelated").is_cluster_replaced());
    }
}

#[tokio::test(start_paused = true)]
async fn wait_outlasts_foreign_responses_and_is_not_cleaned_up_there() {
    let (network, client) = client_that_finds(&[Listener::Node(OWN)]).await;
    let wait = 20 * TIMEOUT;
    let request = AcquireRequest { wait_ms: Some(wait.as_secs() * 1_000), ..Default::default() };
    let cluster_is_emptied = async {
        tokio::time::sleep(TIMEOUT).await;
        network.set(&[Listener::Node(OTHER)]);
    };

    let started_at = Instant::now();
    let (result, ()) = tokio::join!(client.acquire("a", request), cluster_is_emptied);
    assert_says_to_restart(&result.expect_err("the wait ends"));
    assert!(started_at.elapsed() >= wait);

    client.given_back().await;
    assert_eq!(network.executed_by(OTHER), 0);
}

#[tokio::test(start_paused = true)]
async fn watch_never_continues_at_another_cluster() {
    let (network, client) = client_that_finds(&[Listener::Node(OTHER)]).await;
    let mut watch = client.watch("", Some(7));
    for _ in 0..2 {
        assert_says_to_restart(&watch.next_change().await.expect_err("the watch is rejected"));
    }
    assert_eq!(network.executed_by(OTHER), 0);
}

const GATEWAY_PAGES: [(u16, &str); 7] = [
    (404, "404 page not found"),
    (403, "<html>"),
    (401, ""),
    (429, ""),
    (302, ""),
    (200, "<html>"),
    (200, r#"{"status":"ok"}"#),
];

#[tokio::test(start_paused = true)]
async fn gateway_page_is_failed_attempt_once_client_has_reached_a_node() {
    for (status, body) in GATEWAY_PAGES {
        let (_network, client) = client_that_finds(&[Listener::Gateway(status, body)]).await;
        call(&client).await.unwrap_or_else(|error| panic!("{status} {body}: {error}"));
    }
}

#[tokio::test(start_paused = true)]
async fn gateway_page_fails_first_contact_at_once() {
    for (status, body) in GATEWAY_PAGES {
        let network = Network::default();
        network.set(&[Listener::Gateway(status, body)]);
        let result = call(&network.client(Identity::default())).await;
        assert!(matches!(result, Err(ClientError::Protocol(_))), "{status} {body}: {result:?}");
    }
}
