//! TCP proxies between one client and the nodes, which can delay, stall or drop its connections.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::sleep;

/// A fault that applies to all connections of one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    None,
    Delay(Duration),
    /// Connections stay open, but no data is forwarded.
    Stall,
    /// Existing connections are closed, and new ones are closed immediately.
    Cut,
}

pub(super) struct Links {
    /// The proxy addresses, one per node, for the client to connect to.
    pub(super) endpoints: Vec<String>,
    fault: watch::Sender<Fault>,
}

impl Links {
    pub(super) async fn start(nodes: &[String]) -> Self {
        let (fault, rule) = watch::channel(Fault::None);
        let mut endpoints = Vec::new();
        for node in nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
            endpoints.push(listener.local_addr().expect("the socket is bound").to_string());
            tokio::spawn(serve(listener, node.clone(), rule.clone()));
        }
        Self { endpoints, fault }
    }

    pub(super) fn set(&self, fault: Fault) {
        self.fault.send_replace(fault);
    }
}

async fn serve(listener: TcpListener, node: String, rule: watch::Receiver<Fault>) {
    while let Ok((stream, _)) = listener.accept().await {
        let (node, rule, mut cut) = (node.clone(), rule.clone(), rule.clone());
        tokio::spawn(async move {
            tokio::select! {
                _ = cut.wait_for(|fault| *fault == Fault::Cut) => {}
                () = connect(stream, &node, rule) => {}
            }
        });
    }
}

async fn connect(client: TcpStream, node: &str, rule: watch::Receiver<Fault>) {
    let Ok(node) = TcpStream::connect(node).await else { return };
    let ((from_client, to_client), (from_node, to_node)) = (client.into_split(), node.into_split());
    tokio::join!(forward(from_client, to_node, rule.clone()), forward(from_node, to_client, rule));
}

async fn forward(
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    mut rule: watch::Receiver<Fault>,
) {
    let mut bytes = vec![0; 16 * 1024];
    while let Ok(count @ 1..) = input.read(&mut bytes).await {
        let fault = *rule.borrow();
        if let Fault::Delay(delay) = fault {
            sleep(delay).await;
        }
        drop(rule.wait_for(|fault| *fault != Fault::Stall).await);
        if output.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
    let _gone = output.shutdown().await;
}
