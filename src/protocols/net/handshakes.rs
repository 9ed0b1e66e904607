//! Runs the TLS handshakes of a listener on threads of their own.
//!
//! A signature with an RSA-4096 key takes 5 ms. In the node's run queue, a thousand new connections
//! would delay Raft and all renewals for seconds, and the holders would react with more connections.
//! On other threads, the operating system shares the CPU between the two kinds of work.
//!
//! The expensive step is the response to the `ClientHello`. Connections take turns for it, and hold no
//! turn while they wait for their client. The newest connection goes first: in a queue that is longer
//! than the clients' timeout, the oldest would give up just as its signature is ready, and no handshake
//! would succeed.
//!
//! One signature per pass over the run queue would protect Raft too, but a busy node would then
//! accept only a few connections per second.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use oarlock_tls::rejection_log::with_rejected_name;
use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::slow_reader::WriteTimeoutSocket;

/// Time limit for each message of the client. It is generous, since a message takes one round trip.
pub(super) const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of threads. They can sign 1,600 times per second with an RSA-4096 key.
const THREADS_MAX: usize = 8;

/// A handshake's result, and the name in the client's certificate if that was rejected.
type HandshakeResult = (io::Result<TlsStream<WriteTimeoutSocket>>, Option<String>);

/// The threads on which the handshakes of a listener run.
pub(super) struct HandshakeThreads {
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
    queue: Arc<SigningQueue>,
}

impl HandshakeThreads {
    /// Starts one thread for each worker of the current runtime, up to [`THREADS_MAX`].
    pub(super) fn start() -> Self {
        let threads = Handle::current().metrics().num_workers().min(THREADS_MAX);
        // The sockets stay registered with the node's runtime, so this one needs only timers.
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("tls-handshakes")
            .enable_time()
            .build()
            .expect("only the I/O driver can fail to start");
        Self { runtime: Some(runtime), queue: SigningQueue::new(threads) }
    }

    /// Performs a handshake. Dropping the future closes the connection.
    pub(super) async fn accept(
        &self,
        socket: WriteTimeoutSocket,
        config: Arc<ServerConfig>,
    ) -> HandshakeResult {
        let runtime = self.runtime.as_ref().expect("the runtime exists until it is dropped");
        let handshake = with_rejected_name(handshake(socket, config, Arc::clone(&self.queue)));

        // Unlike a `JoinHandle`, the set aborts its task when it is dropped.
        let mut task = JoinSet::new();
        task.spawn_on(handshake, runtime.handle());
        match task.join_next().await {
            Some(Ok(result)) => result,
            Some(Err(_)) | None => (Err(io::ErrorKind::ConnectionAborted.into()), None),
        }
    }
}

impl Drop for HandshakeThreads {
    fn drop(&mut self) {
        // Dropping a runtime would wait for its threads, which a task must not do.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn handshake(
    socket: WriteTimeoutSocket,
    config: Arc<ServerConfig>,
    queue: Arc<SigningQueue>,
) -> io::Result<TlsStream<WriteTimeoutSocket>> {
    let client_hello = LazyConfigAcceptor::new(Acceptor::default(), socket);
    let client_hello = timeout(CLIENT_TIMEOUT, client_hello).await??;

    // A client that has given up gets no signature.
    let turn = tokio::select! {
        biased;
        () = closed(client_hello.io.socket()) => return Err(io::ErrorKind::UnexpectedEof.into()),
        turn = queue.wait_for_turn() => turn,
    };
    let mut rest = client_hello.into_stream(config);
    // Send the response now, before the next connection takes the thread.
    if let Some(result) = (&mut rest).now_or_never() {
        return result;
    }
    drop(turn);

    timeout(CLIENT_TIMEOUT, rest).await?
}

/// Completes if the client closes the connection without sending more.
async fn closed(socket: &TcpStream) {
    if let Ok(1..) = socket.peek(&mut [0]).await {
        std::future::pending::<()>().await;
    }
}

/// The connections that wait for their signature.
struct SigningQueue(Mutex<QueueState>);

struct QueueState {
    free_turns: usize,
    /// The newest connection is last.
    waiting: Vec<oneshot::Sender<SigningTurn>>,
}

impl SigningQueue {
    fn new(turns: usize) -> Arc<Self> {
        Arc::new(Self(Mutex::new(QueueState { free_turns: turns, waiting: Vec::new() })))
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn wait_for_turn(self: &Arc<Self>) -> SigningTurn {
        let turn = self.enqueue().await.expect("the queue drops no sender whose receiver waits");
        // Let the other tasks run first: those that finish a handshake, and those that join the queue.
        yield_now().await;
        turn
    }

    fn enqueue(self: &Arc<Self>) -> oneshot::Receiver<SigningTurn> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state();
        if state.free_turns > 0 {
            state.free_turns -= 1;
            // This cannot fail, because the receiver exists.
            let _ = sender.send(SigningTurn(Some(Arc::clone(self))));
            return receiver;
        }

        // During a long overload, no turn reaches the old connections, which have closed by now.
        if state.waiting.len() == state.waiting.capacity() {
            state.waiting.retain(|sender| !sender.is_closed());
        }
        state.waiting.push(sender);
        receiver
    }
}

/// The permission to sign. Dropping it passes it on to the newest connection that still waits.
struct SigningTurn(Option<Arc<SigningQueue>>);

impl Drop for SigningTurn {
    fn drop(&mut self) {
        let Some(queue) = self.0.take() else { return };
        loop {
            let mut state = queue.state();
            let Some(newest) = state.waiting.pop() else {
                state.free_turns += 1;
                return;
            };
            drop(state);

            match newest.send(Self(Some(Arc::clone(&queue)))) {
                Ok(()) => return,
                // That connection has closed. This loop goes on, so its turn must not do so too.
                Err(mut unused) => unused.0 = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{self, ThreadId};

    use rustls::server::{ClientHello, ResolvesServerCert};
    use rustls::sign::CertifiedKey;
    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use tokio::io::{AsyncWriteExt as _, Interest};
    use tokio::net::TcpListener;

    use super::*;
    use crate::net::slow_reader::WriteTimeoutMode;

    /// Records the threads on which a key is requested for a signature, and provides none.
    #[derive(Debug, Default)]
    struct Signers(Mutex<Vec<ThreadId>>);

    impl ResolvesServerCert for Signers {
        fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
            self.0.lock().expect("no thread panicked").push(thread::current().id());
            None
        }
    }

    /// Returns the threads that have signed for a client that sends its first message.
    async fn signers_for_client(closes: bool) -> Vec<ThreadId> {
        let signers = Arc::<Signers>::default();
        let server_config = ServerConfig::builder_with_provider(oarlock_crypto::provider())
            .with_safe_default_protocol_versions()
            .expect("the versions are supported")
            .with_no_client_auth()
            .with_cert_resolver(signers.clone());
        let client_config = ClientConfig::builder_with_provider(oarlock_crypto::provider())
            .with_safe_default_protocol_versions()
            .expect("the versions are supported")
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let name = "localhost".try_into().expect("the name is valid");
        let mut hello = Vec::new();
        ClientConnection::new(Arc::new(client_config), name)
            .expect("the config is valid")
            .write_tls(&mut hello)
            .expect("a vector takes any write");

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound");
        let mut client = TcpStream::connect(address).await.expect("the connection opens");
        client.write_all(&hello).await.expect("the write succeeds");
        if closes {
            client.shutdown().await.expect("the connection is open");
        }

        let (socket, _) = listener.accept().await.expect("a client connects");
        while closes
            && !socket.ready(Interest::READABLE).await.expect("the socket works").is_read_closed()
        {
            yield_now().await;
        }
        let socket = WriteTimeoutSocket::new(socket, WriteTimeoutMode::default());
        let (result, _) = HandshakeThreads::start().accept(socket, Arc::new(server_config)).await;
        assert!(result.is_err(), "the server has no certificate");
        signers.0.lock().expect("no thread panicked").clone()
    }

    #[tokio::test]
    async fn signature_is_not_computed_on_the_thread_of_the_listener() {
        let signers = signers_for_client(false).await;
        assert!(signers.len() == 1 && signers[0] != thread::current().id(), "{signers:?}");
    }

    #[tokio::test]
    async fn client_that_has_given_up_gets_no_signature() {
        assert_eq!(signers_for_client(true).await, []);
    }

    #[test]
    fn turn_goes_to_the_newest_connection_that_still_waits() {
        let queue = SigningQueue::new(1);
        let first = queue.enqueue().try_recv().expect("the turn is free");
        let [mut oldest, mut newer, closed] = [(); 3].map(|()| queue.enqueue());
        drop((closed, first));

        let turn = newer.try_recv().expect("the newest open connection has the turn");
        assert!(oldest.try_recv().is_err(), "there is only one turn");
        drop(turn);

        // A connection that closes with its turn in the channel passes the turn on.
        drop(oldest);
        assert_eq!(queue.state().free_turns, 1);
    }

    #[test]
    fn closed_connections_do_not_accumulate() {
        let queue = SigningQueue::new(0);
        for _ in 0..1_000 {
            drop(queue.enqueue());
        }
        assert!(queue.state().waiting.len() < 10);
    }
}
