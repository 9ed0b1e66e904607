//! Tests of clients that disconnect while their commands wait for a leader.

use oarlock_service::replicator::Leadership;
use tokio::time::{Instant, advance};

use super::large_values::command;
use super::*;

/// Duration of a typical failover.
const ELECTION: Duration = Duration::from_millis(1_400);

impl Node {
    fn lose_leader(&self) {
        self.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    }

    async fn elect(&self) {
        self.solo.set_leadership(Leadership { leader_id: Some(1), term: 3, serving_here: true });
        // With paused time, this lets every other task run.
        sleep(Duration::from_secs(1)).await;
    }

    /// Sends commands while there is no leader, and disconnects before the next one is elected.
    async fn disconnect_during_election(&self, commands: &str, client_timeout: Duration) {
        self.lose_leader();
        let mut client = self.connect();
        client.send(commands.as_bytes()).await;
        sleep(client_timeout).await;
        drop(client);
        sleep(ELECTION.saturating_sub(client_timeout)).await;
        self.elect().await;
    }

    /// Starts the pause detector, and waits until the startup casts no doubt.
    async fn watch_pauses(&self) {
        let service = Arc::clone(&self.service);
        tokio::spawn(async move { service.watch_pauses().await });
        sleep(Duration::from_secs(3)).await;
    }

    /// Sends a release of `k` behind a slow commit, and disconnects. Later commits are immediate,
    /// so the node handles that release only after the caller's next commands.
    async fn abandon_stalled_release(&self) {
        // After half a second, the node would fail to send the first reply, and drop the release.
        self.solo.delay_commits(Duration::from_millis(300));
        let mut client = self.connect();
        client.send(b"incr slow\r\ndelex k ifeq a\r\n").await;
        sleep(Duration::from_millis(100)).await;
        drop(client);
        // With paused time, this lets the node notice the disconnect.
        sleep(Duration::from_millis(1)).await;
        self.solo.delay_commits(Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn disconnected_client_acquires_no_lock() {
    let node = node();
    let mut other = node.connect();
    let take = "redis.call('set', KEYS[1], 1, 'nx', 'ex', 600)";
    for commands in [
        "set k a nx px 600000\r\n".to_owned(),
        "set k a px 600000\r\n".to_owned(),
        "set other a nx\r\nset k a nx px 600000\r\n".to_owned(),
        "get k\r\nset k a nx px 600000\r\n".to_owned(),
        "msetnx k a other b\r\n".to_owned(),
        "hset k field a\r\n".to_owned(),
        "incr k\r\n".to_owned(),
        format!("eval \"{take}\" 1 k\r\n"),
        // More commands than fit into one batch.
        "get k\r\n".repeat(2_000) + "set k a nx\r\n",
    ] {
        for timeout_ms in [100, 400, 1_000] {
            node.disconnect_during_election(&commands, Duration::from_millis(timeout_ms)).await;
            other.assert_replies("exists k other\r\n", ":0\r\n").await;
        }
    }
}

/// A new node polls the clocks before it serves a connection, and waits a second for silent peers.
#[tokio::test(start_paused = true)]
async fn disconnect_during_clock_poll_stops_write() {
    let node = node();
    node.solo.set_members(&[1, 2, 3]);
    node.solo.silence_peers();

    let mut client = node.connect();
    client.send(b"set k stale\r\n").await;
    sleep(Duration::from_millis(400)).await;
    drop(client);

    // This connection waits for its own poll, which ends after that of the first one.
    node.connect().assert_replies("exists k\r\n", ":0\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn half_closed_client_acquires_lock() {
    let node = node();
    node.lose_leader();
    let mut client = node.connect();
    // More commands than fit into one batch.
    let commands = "set k a nx px 600000\r\n".to_owned() + &"get k\r\n".repeat(2_000);
    client.send(commands.as_bytes()).await;
    client.0.shutdown().await.expect("the sending side is closed");
    sleep(ELECTION).await;
    node.elect().await;
    assert_eq!(
        client.read_until_closed().await,
        "+OK\r\n".to_owned() + &"$1\r\na\r\n".repeat(2_000)
    );
    node.connect().assert_replies("get k\r\n", "$1\r\na\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn disconnected_owner_releases_only_its_own_lock() {
    let node = node();
    let mut other = node.connect();
    let release = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
    let client_timeout = Duration::from_millis(400);
    // In the first iteration, the node has not cached the script yet.
    for _ in 0..2 {
        other.assert_replies("set k a nx\r\n", "+OK\r\n").await;
        node.disconnect_during_election("del k\r\n", client_timeout).await;
        node.disconnect_during_election(&format!("eval \"{release}\" 1 k b\r\n"), client_timeout)
            .await;
        other.assert_replies("get k\r\n", "$1\r\na\r\n").await;
        node.disconnect_during_election(&format!("eval \"{release}\" 1 k a\r\n"), client_timeout)
            .await;
        other.assert_replies("get k\r\n", "$-1\r\n").await;
    }
}

/// Spring Integration uses one value for all acquires of a process.
#[tokio::test(start_paused = true)]
async fn abandoned_release_spares_next_grant_with_same_value() {
    let node = node();
    let mut retry = node.connect();
    retry.assert_replies("set k a nx\r\n", "+OK\r\n").await;

    node.abandon_stalled_release().await;
    retry.assert_replies("delex k ifeq a\r\nset k a nx\r\n", ":1\r\n+OK\r\n").await;

    sleep(Duration::from_secs(2)).await;
    retry.assert_replies("exists k\r\n", ":1\r\n").await;
    retry.assert_replies("get k\r\n", "$1\r\na\r\n").await;
}

/// Spring Integration's acquire only renews a key that still has its own value.
#[tokio::test(start_paused = true)]
async fn abandoned_release_spares_key_that_was_written_since() {
    let node = node();
    let mut retry = node.connect();
    retry.assert_replies("set k a nx\r\n", "+OK\r\n").await;

    node.abandon_stalled_release().await;
    retry.assert_replies("pexpire k 60000\r\n", ":1\r\n").await;

    sleep(Duration::from_secs(2)).await;
    retry.assert_replies("exists k\r\n", ":1\r\n").await;
    retry.assert_replies("get k\r\n", "$1\r\na\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn pause_stops_only_the_half_closed_write_that_arrived_during_it() {
    for pause_ms in [300, 5_000] {
        let node = node();
        node.watch_pauses().await;
        let (mut during, mut after) = (node.connect(), node.connect());
        during.assert_replies("set a 1\r\n", "+OK\r\n").await;
        after.assert_replies("set b 1\r\n", "+OK\r\n").await;

        // No other task runs before the clock has advanced.
        during.send(b"del a\r\n").await;
        during.0.shutdown().await.expect("the sending side is closed");
        advance(Duration::from_millis(pause_ms)).await;
        sleep(Duration::from_millis(20)).await;
        after.send(b"del b\r\n").await;
        after.0.shutdown().await.expect("the sending side is closed");

        assert!(during.read_until_closed().await.starts_with("-LOADING"));
        assert_eq!(after.read_until_closed().await, ":1\r\n");
        node.connect().assert_replies("mget a b\r\n", "*2\r\n$1\r\n1\r\n$-1\r\n").await;
    }
}

/// The end of a request that does not fit into the socket's buffer arrives a round trip after the pause.
#[tokio::test(start_paused = true)]
async fn write_that_began_to_arrive_during_a_pause_is_stopped() {
    let node = node();
    node.watch_pauses().await;
    let mut client = node.connect();
    client.assert_replies("set lock 1\r\n", "+OK\r\n").await;

    client.send(b"del lo").await;
    advance(Duration::from_secs(1)).await;
    sleep(Duration::from_millis(200)).await;
    client.send(b"ck\r\n").await;
    client.0.shutdown().await.expect("the sending side is closed");

    assert!(client.read_until_closed().await.starts_with("-LOADING"));
    node.connect().assert_replies("exists lock\r\n", ":1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn backlog_of_a_pause_is_not_delayed_write_by_write() {
    let node = node();
    node.watch_pauses().await;
    let mut client = node.connect();
    client.send("incr n\r\n".repeat(1_500).as_bytes()).await;
    advance(Duration::from_secs(1)).await;

    let resumed_at = Instant::now();
    let replies: Vec<String> = (1..=1_500).map(|number| format!(":{number}\r\n")).collect();
    client.assert_receives(&replies.concat(), "the increments").await;
    assert!(resumed_at.elapsed() < Duration::from_millis(100), "{:?}", resumed_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn release_by_value_that_is_completed_after_a_pause_is_reported_as_applied() {
    let node = node();
    node.watch_pauses().await;
    let mut client = node.connect();
    client.assert_replies("set k a nx\r\n", "+OK\r\n").await;

    client.send(b"delex k ifeq a\r\n").await;
    client.0.shutdown().await.expect("the sending side is closed");
    advance(Duration::from_millis(300)).await;
    assert_eq!(client.read_until_closed().await, ":1\r\n");
    node.connect().assert_replies("exists k\r\n", ":0\r\n").await;
}

/// Other threads keep sending on a shared connection until it is closed.
#[tokio::test(start_paused = true)]
async fn close_of_busy_connection_is_a_disconnect() {
    let node = node();
    let mut other = node.connect();
    other.assert_replies("set k a nx\r\n", "+OK\r\n").await;
    node.solo.delay_commits(Duration::from_millis(500));

    // The close comes during the first slow command, or just after the second one has started.
    for pings in [20, 27] {
        let mut busy = node.connect();
        busy.send(b"incr slow\r\n").await;
        sleep(Duration::from_millis(1)).await;
        busy.send(b"incr slow\r\ndel k\r\n").await;
        for _ in 0..pings {
            sleep(Duration::from_millis(20)).await;
            busy.send(b"ping\r\n").await;
        }
        busy.0.shutdown().await.expect("the sending side is closed");

        let replies = busy.read_until_closed().await;
        assert!(replies.contains("the client closed its side"), "{replies}");
        other.assert_replies("get k\r\n", "$1\r\na\r\n").await;
    }
}

/// A single request to the leader could spend a second on a slow link, and nothing would stop it.
#[tokio::test(start_paused = true)]
async fn disconnect_stops_rest_of_large_pipeline() {
    let node = node();
    let mut other = node.connect();
    other.assert_replies("set k a nx\r\n", "+OK\r\n").await;
    node.solo.delay_commits(Duration::from_millis(300));

    // The node parses the writes and the release together, while the first command runs.
    let mut client = node.connect();
    client.send(b"incr slow\r\n").await;
    sleep(Duration::from_millis(1)).await;
    let large_writes = command(&["set", "large", &"x".repeat(15_000)]).repeat(3);
    client.send((large_writes + "del k\r\n").as_bytes()).await;
    sleep(Duration::from_millis(450)).await;
    drop(client);

    sleep(Duration::from_secs(2)).await;
    other.assert_replies("exists large\r\nget k\r\n", ":1\r\n$1\r\na\r\n").await;
}

/// A script that pipes into `nc -N` writes blocks, which can end within a command.
#[tokio::test(start_paused = true)]
async fn half_close_after_slow_input_is_no_disconnect() {
    let node = node();
    node.solo.delay_commits(Duration::from_millis(300));
    let mut client = node.connect();
    client.send(b"incr n\r\ninc").await;
    sleep(Duration::from_secs(1)).await;
    client.send(b"r n\r\n").await;
    sleep(Duration::from_millis(1)).await;
    client.send(b"incr n\r\nincr n\r\n").await;
    sleep(Duration::from_millis(1)).await;
    client.0.shutdown().await.expect("the sending side is closed");

    assert_eq!(client.read_until_closed().await, ":1\r\n:2\r\n:3\r\n:4\r\n");
}

/// A second run of the script would deny the release, or end the next lock with the same value.
#[tokio::test(start_paused = true)]
async fn release_script_with_unknown_outcome_is_not_run_again() {
    let node = node();
    let mut client = node.connect();
    let release = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
    client.assert_replies("set k a nx\r\n", "+OK\r\n").await;

    node.solo.delay_commits(Duration::from_secs(10));
    client
        .assert_replies(&format!("eval \"{release}\" 1 k a\r\n"), "-ERR the outcome is unknown")
        .await;
}

#[tokio::test(start_paused = true)]
async fn pipeline_without_leader_fails_before_client_timeout() {
    let node = node();
    node.lose_leader();
    let mut client = node.connect();
    client.send(b"set a 1 nx\r\nget a\r\nset b 1 nx\r\nincr c\r\nping\r\n").await;
    let received = timeout(Duration::from_secs(2), async {
        for _ in 0..4 {
            client.assert_receives("-LOADING ", "a command").await;
            while client.0.read_u8().await.expect("a byte arrives") != b'\n' {}
        }
        client.assert_receives("+PONG\r\n", "ping").await;
    });
    received.await.expect("Jedis waits for 2 s");
    node.elect().await;
    client.assert_replies("exists a b c\r\nset a 1 nx\r\n", ":0\r\n+OK\r\n").await;
}
