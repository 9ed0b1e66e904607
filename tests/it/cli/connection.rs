//! Tests how the CLI reaches a cluster: proxies, path prefixes, the system's trust store and rate
//! limits. Also tests the client library's fixture, which needs the binary.

use std::process::Output;
use std::sync::Arc;

use axum::Router;
use axum::http::{StatusCode, Uri};
use oarlock_client::testing::FakeNode;
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_rustls::TlsAcceptor;

use crate::cli::named_holders::{Shell, assert_contains, wait_expecting};
use crate::support::cluster::{Cluster, free_address};

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind a port");
    let address = listener.local_addr().expect("read the address").to_string();
    (listener, address)
}

/// Starts a server that rejects each request with an error that quotes the request target.
async fn echo_target() -> String {
    let (listener, address) = listen().await;
    let echo = Router::new().fallback(async |target: Uri| {
        let problem = json!({
            "type": "echo", "title": "", "status": 400, "detail": format!("<{target}>"),
            "outcome": "not_done",
        });
        (StatusCode::BAD_REQUEST, problem.to_string())
    });
    tokio::spawn(async move { axum::serve(listener, echo).await });
    address
}

async fn inspect(arguments: &[&str], variables: &[(&str, &str)]) -> (Output, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.args(["inspect", "a"]).args(arguments).env_clear().envs(variables.iter().copied());
    let output = command.output().await.expect("run oarlock");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    (output, errors)
}

#[tokio::test]
async fn only_explicit_proxy_is_used() {
    let node = echo_target().await;
    let proxy = format!("http://{}", echo_target().await);
    let endpoint = format!("http://{node}/oarlock");
    let direct = "</oarlock/v1/locks/a>".to_owned();
    let proxied = format!("<{endpoint}/v1/locks/a>");
    for (flag, variable, expected) in [
        ("--output=text".to_owned(), "HTTP_PROXY", &direct),
        ("--output=text".to_owned(), "OARLOCK_PROXY", &proxied),
        (format!("--proxy={proxy}"), "NO_PROXY", &proxied),
        ("--proxy=".to_owned(), "OARLOCK_PROXY", &direct),
    ] {
        let (_, errors) = inspect(&["--endpoints", &endpoint, &flag], &[(variable, &proxy)]).await;
        assert!(errors.contains(expected), "{flag} {variable}: {errors}");
    }
}

#[tokio::test]
async fn https_endpoint_without_ca_uses_system_trust_store() {
    let issue =
        || rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a signature");
    let [own, other] = [issue(), issue()];
    let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).expect("the key is valid");
    let builder = rustls::ServerConfig::builder_with_provider(oarlock_crypto::provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports TLS 1.3")
        .with_no_client_auth();
    let config = builder
        .with_single_cert(vec![own.cert.der().clone()], key)
        .expect("the key fits the certificate");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(secured) = acceptor.accept(stream).await {
                tokio::spawn(FakeNode::default().serve(secured));
            }
        }
    });
    let endpoint = format!("https://{address}");
    let store = tempfile::NamedTempFile::new().expect("a temp file is created");
    let variables = [("SSL_CERT_FILE", store.path().to_str().expect("the path is UTF-8"))];

    std::fs::write(store.path(), own.cert.pem()).expect("the file is written");
    let (output, errors) = inspect(&["--endpoint", &endpoint], &variables).await;
    assert!(output.status.success(), "{errors}");

    std::fs::write(store.path(), other.cert.pem()).expect("the file is written");
    let (output, errors) = inspect(&["--endpoint", &endpoint], &variables).await;
    assert_eq!(output.status.code(), Some(2), "{errors}");
    assert!(errors.contains("system's trust store") && errors.contains("--ca"), "{errors}");
}

/// The fixture reads `OARLOCK_BIN`, which a test can set only for a child process. This test
/// therefore runs itself again.
#[tokio::test]
async fn test_cluster_fixture_runs_and_stops_a_real_node() {
    const BINARY: &str = env!("CARGO_BIN_EXE_oarlock");
    if std::env::var("OARLOCK_BIN").as_deref() != Ok(BINARY) {
        let mut command = Command::new(std::env::current_exe().expect("the test binary"));
        command.arg("test_cluster_fixture_runs").env("OARLOCK_BIN", BINARY);
        let output = command.output().await.expect("run the test");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("ok. 1 passed"), "{report}");
        return;
    }
    let cluster = oarlock_client::testing::TestCluster::start().expect("the node starts");
    let client = cluster.client();
    let lock = client.lock("a").acquire().await.expect("the lock is free");
    assert!(client.lock("a").acquire().await.expect_err("the lock is held").is_held_by_caller());
    cluster.lose("a", "stuck").await;
    assert_eq!(lock.lost().await.force_reason(), Some("stuck"));
    assert_eq!(lock.release().await.expect_err("the lease is gone").force_reason(), Some("stuck"));
    cluster.hold("a", "ann").await;
    assert_eq!(cluster.held_locks().await, ["a"]);
    let endpoint = cluster.options().endpoints.remove(0);
    let is_listening = || std::net::TcpStream::connect(&endpoint).is_ok();
    assert!(is_listening());
    drop(cluster);
    assert!(!is_listening());
}

#[tokio::test]
async fn tls_listener_without_http_is_reported_as_peer_port() {
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a signature");
    let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).expect("the key is valid");
    let builder = rustls::ServerConfig::builder_with_provider(oarlock_crypto::provider())
        .with_safe_default_protocol_versions()
        .expect("the provider supports TLS 1.3")
        .with_no_client_auth();
    let mut config = builder
        .with_single_cert(vec![own.cert.der().clone()], key)
        .expect("the key fits the certificate");
    config.alpn_protocols = vec![b"not-http".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(acceptor.accept(stream));
        }
    });
    let ca = tempfile::NamedTempFile::new().expect("a temp file is created");
    std::fs::write(ca.path(), own.cert.pem()).expect("the file is written");
    let ca = ca.path().to_str().expect("the path is UTF-8");
    let (output, errors) =
        inspect(&["--endpoint", &address, "--ca", ca, "--timeout", "2s"], &[]).await;
    assert_eq!(output.status.code(), Some(3), "{errors}");
    assert!(errors.contains("probably the peer port"), "{errors}");
}

/// Runs a command without arguments. Returns its exit code and all its output.
async fn run_command(name: &str, variables: &[(&str, &str)]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
    command.arg(name).env_clear().envs(variables.iter().copied());
    let output = command.output().await.expect("run oarlock");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("valid UTF-8");
    (output.status.code(), text)
}

#[tokio::test]
async fn access_token_without_ca_is_not_reported_as_outage() {
    // 0.0.0.0 leads to this host, but is no loopback address, so the client withholds the token.
    let endpoint = echo_target().await.replace("127.0.0.1", "0.0.0.0");
    let variables =
        [("OARLOCK_ENDPOINTS", endpoint.as_str()), ("OARLOCK_ACCESS_TOKEN", "oarkey1-secret")];
    for (name, expected_code) in [("list", 2), ("status", 2), ("doctor", 1)] {
        let (code, text) = run_command(name, &variables).await;
        assert_eq!(code, Some(expected_code), "{name}: {text}");
        for expected in ["the access token was not sent", endpoint.as_str(), "OARLOCK_CA"] {
            assert_contains(&text, expected);
        }
        assert!(!text.contains("respond") && !text.contains("Identity::"), "{name}: {text}");
    }
}

/// Starts a server that is not a node, and returns its address.
async fn start_website() -> String {
    let (listener, address) = listen().await;
    let website = Router::new().fallback(async || "a website");
    tokio::spawn(async move { axum::serve(listener, website).await });
    address
}

/// Serves a former leader that cannot confirm a transfer, and reports this leader afterwards.
async fn start_former_leader(leader_id: u64, ready: bool) -> String {
    let problem = json!({
        "type": "not-transferred", "title": "t", "status": 409, "detail": "d", "outcome": "unknown",
    });
    let status = json!({
        "node_id": 1, "leader_id": leader_id, "term": 2, "members": [], "last_log_index": 1,
        "applied_index": 1, "snapshot_index": 0, "ready": ready,
    });
    let router = Router::new().fallback(async move |uri: Uri| match uri.path() {
        "/v1/cluster/leader" => (StatusCode::CONFLICT, problem.to_string()),
        _ => (StatusCode::OK, status.to_string()),
    });
    let (listener, address) = listen().await;
    tokio::spawn(async move { axum::serve(listener, router).await });
    address
}

#[tokio::test]
async fn unconfirmed_transfer_succeeds_only_if_target_leads() {
    for (leader_id, ready, code) in [(2, true, 0), (2, false, 4), (3, true, 4)] {
        let endpoint = start_former_leader(leader_id, ready).await;
        let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
        command.env_clear().args(["transfer", "2", "--endpoint", &endpoint]);
        let output = command.output().await.expect("the command starts");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
}

#[tokio::test]
async fn other_service_at_one_endpoint_does_not_hide_outage() {
    let website = start_website().await;
    let stopped_node = free_address();
    let endpoints = format!("{stopped_node},{website}");
    for (name, expected_code) in [("status", 3), ("doctor", 1)] {
        let (code, text) = run_command(name, &[("OARLOCK_ENDPOINTS", endpoints.as_str())]).await;
        assert_eq!(code, Some(expected_code), "{name}: {text}");
        for expected in [stopped_node.as_str(), website.as_str(), "that the nodes are running"] {
            assert_contains(&text, expected);
        }
    }
}

#[tokio::test]
async fn other_service_at_endpoint_is_not_reported_as_outage() {
    let endpoint = start_website().await;
    for (name, expected_code) in [("list", 2), ("status", 2), ("doctor", 1)] {
        let (code, text) = run_command(name, &[("OARLOCK_ENDPOINTS", endpoint.as_str())]).await;
        assert_eq!(code, Some(expected_code), "{name}: {text}");
        assert_contains(&text, "the address of an oarlock node");
    }
}

#[tokio::test]
async fn status_and_doctor_report_a_host_name_that_does_not_resolve() {
    // A label of 64 characters is too long for DNS, so the lookup fails without a query.
    let host = format!("{}.invalid", "a".repeat(64));
    let endpoint = format!("{host}:7400");
    for name in ["status", "doctor"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_oarlock"));
        command.args([name, "--endpoint", &endpoint]).env_clear();
        let output = command.output().await.expect("run oarlock");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("valid UTF-8");
        assert!(!output.status.success(), "{text}");
        assert!(text.contains(&format!("the DNS lookup of {host} failed")), "{text}");
        assert!(text.contains("the name servers of this host"), "{text}");
    }
}

#[test]
fn rate_limit_changes_no_result_of_a_run() {
    let shell = Shell::new();
    let cluster = Cluster::single();
    let oarlock = |token: &str| {
        format!("env OARLOCK_ENDPOINTS={} OARLOCK_ACCESS_TOKEN={token} oarlock", cluster.api(1))
    };
    let create_token = |creator: &str, arguments: &str| {
        let output =
            shell.command(&format!("{} -o json tokens {arguments}", oarlock(creator))).output();
        let created: serde_json::Value =
            serde_json::from_slice(&output.expect("a process").stdout).expect("valid JSON");
        created["access_token"].as_str().expect("`access_token` is a string").to_owned()
    };
    let admin = create_token("", "init");
    let team = create_token(&admin, "create team --permission acquire --requests-per-second 2");
    shell.run_expecting(0, &format!("{} acquire held --ttl 10m", oarlock(&admin)));

    let jobs = [
        ("held --if-held skip", "did not run"),
        ("held --if-held skip", "did not run"),
        ("held --if-held skip", "did not run"),
        ("free --wait 1m", "worked"),
        ("nightly --once-per 24h", "worked"),
    ];
    let started = jobs.map(|(arguments, expected)| {
        let line = format!("{} run {arguments} --timeout 1m -- echo worked", oarlock(&team));
        (shell.start(&line), expected)
    });
    for (job, expected) in started {
        assert_contains(&wait_expecting(0, job), expected);
    }
}
