//! Tests of the supervision and the shutdown of a node.

use oarlock_storage::disk::directory::on_disk;
use oarlock_storage::log::LogOptions;

use super::*;
use crate::client_sockets::tests::bind_to_free_ports;
use crate::listeners::TlsConfig;
use crate::system_host::SystemHost;

/// Starts the only member of a cluster.
async fn single_node(dir: &tempfile::TempDir, stop: &CancellationToken) -> Node {
    let config = Config { data_dir: dir.path().to_owned(), reserve_bytes: 0, ..Config::default() };
    let (peer_address, api_address) = config.advertised();
    let members =
        vec![crate::config::MemberConfig { id: config.node_id, peer_address, api_address }];
    let config = Config { members, ..config };
    let sockets = bind_to_free_ports().await;
    let tls_config = TlsConfig::read(&config).expect("TLS needs no certificates");
    let metrics = Metrics::new();
    let host = Arc::new(SystemHost::new(&config, tls_config, sockets, Arc::clone(&metrics)));
    let params =
        StartParams { config, host, metrics, traces: Traces::default(), stop: stop.clone() };
    let first_start = FirstStart { new_cluster: true, ..FirstStart::default() };
    Node::start(params, first_start)
        .await
        .expect("the node starts")
        .expect("the start is not cancelled")
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_node_drops_service_and_replicator() {
    let (dir, stop) = (tempfile::tempdir().expect("a temp directory"), CancellationToken::new());
    let node = single_node(&dir, &stop).await;
    let service = Arc::downgrade(&node.parts.service);
    let replicator = Arc::downgrade(&node.parts.replicator);
    stop.cancel();
    node.serve(stop.cancelled()).await.expect("an orderly shutdown");
    assert!(service.upgrade().is_none(), "the service is dropped");
    assert!(replicator.upgrade().is_none(), "the replicator is dropped");
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_node_closes_log_that_still_has_a_reader() {
    let (dir, stop) = (tempfile::tempdir().expect("a temp directory"), CancellationToken::new());
    let node = single_node(&dir, &stop).await;
    let progress = node.parts.replicator.raft().wait(Some(Duration::from_mins(2)));
    progress
        .applied_index_at_least(Some(1), "the first commit")
        .await
        .expect("a leader is elected");

    // One of openraft's tasks can hold such a clone until the process exits.
    let reader = node.log.clone();
    stop.cancel();
    node.serve(stop.cancelled()).await.expect("an orderly shutdown");

    let error = reader.synced()().await.expect_err("the writer has exited");
    assert_eq!(error.to_string(), "the log is closed");

    // Closing the log writes the last commit position, which has no sync of its own.
    let committed = reader.observer().durable().committed.expect("a committed entry");
    let files = on_disk(&dir.path().join("log"), None).expect("the directory of the log");
    let fatal = Arc::new(|reason: &str| panic!("{reason}"));
    let reopened = LogStore::open(files, LogOptions::default(), Box::new(|_, _| {}), fatal);
    assert_eq!(reopened.expect("the log opens").observer().durable().committed, Some(committed));
}

#[tokio::test]
async fn task_panic_stops_node_with_error() {
    let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
    tasks.spawn(async {});
    tasks.spawn(async { panic!("injected") });
    tasks.spawn(std::future::pending());
    let ended = supervise(&mut tasks, &stop, stop.cancelled()).await;
    let ended = ended.expect_err("nobody asked for it");
    assert!(stop.is_cancelled() && ended.to_string().contains("task panicked"), "{ended}");
}

#[tokio::test]
async fn replicator_panic_stops_node_with_error() {
    let stop = CancellationToken::new();
    let ended = until_stopped(async { panic!("injected") }, stop.clone()).await;
    assert!(ended.is_err() && stop.is_cancelled());
}

#[tokio::test(flavor = "multi_thread")]
async fn unexpected_raft_shutdown_stops_node_with_error() {
    let (dir, stop) = (tempfile::tempdir().expect("a temp directory"), CancellationToken::new());
    let node = single_node(&dir, &stop).await;
    node.parts.replicator.raft().shutdown().await.expect("Raft stops");
    let ended = node.serve(stop.cancelled()).await.expect_err("nobody asked for it");
    assert!(ended.to_string().contains("stopped unexpectedly"), "{ended}");
}
