//! Clients that hang up while their commands wait for a leader.

use oarlock_service::replicator::Leadership;

use super::*;

/// The usual time of a fail-over.
const ELECTION: Duration = Duration::from_millis(1_400);

impl Node {
    fn lose_leader(&self) {
        self.solo.set_leadership(Leadership { leader_id: None, term: 2, serving_here: false });
    }

    async fn elect(&self) {
        self.solo.set_leadership(Leadership { leader_id: Some(1), term: 3, serving_here: true });
        // Every task then has its turn, in paused time.
        sleep(Duration::from_secs(1)).await;
    }

    /// Sends commands while there is no leader, and hangs up before the next one leads.
    async fn leave_before_leader(&self, commands: &str, patience: Duration) {
        self.lose_leader();
        let mut client = self.connect();
        client.send(commands.as_bytes()).await;
        sleep(patience).await;
        drop(client);
        sleep(ELECTION.saturating_sub(patience)).await;
        self.elect().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_hung_up_gets_no_lock() {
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
        // More than are answered together.
        "get k\r\n".repeat(2_000) + "set k a nx\r\n",
    ] {
        for patience_ms in [100, 400, 1_000] {
            node.leave_before_leader(&commands, Duration::from_millis(patience_ms)).await;
            other.says("exists k other\r\n", ":0\r\n").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_closes_its_sending_side_with_its_command_gets_its_lock() {
    let node = node();
    node.lose_leader();
    let mut client = node.connect();
    // More than are answered together.
    let commands = "set k a nx px 600000\r\n".to_owned() + &"get k\r\n".repeat(2_000);
    client.send(commands.as_bytes()).await;
    client.0.shutdown().await.expect("the sending side is closed");
    sleep(ELECTION).await;
    node.elect().await;
    assert_eq!(client.last().await, "+OK\r\n".to_owned() + &"$1\r\na\r\n".repeat(2_000));
    node.connect().says("get k\r\n", "$1\r\na\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_hung_up_still_releases_its_lock_and_no_other() {
    let node = node();
    let mut other = node.connect();
    let release = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
    let patience = Duration::from_millis(400);
    // Lua runs the first time; later the script is a conditional write.
    for _ in 0..2 {
        other.says("set k a nx\r\n", "+OK\r\n").await;
        node.leave_before_leader("del k\r\n", patience).await;
        node.leave_before_leader(&format!("eval \"{release}\" 1 k b\r\n"), patience).await;
        other.says("get k\r\n", "$1\r\na\r\n").await;
        node.leave_before_leader(&format!("eval \"{release}\" 1 k a\r\n"), patience).await;
        other.says("get k\r\n", "$-1\r\n").await;
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_a_whole_pipeline_is_answered_before_clients_give_up() {
    let node = node();
    node.lose_leader();
    let mut client = node.connect();
    client.send(b"set a 1 nx\r\nget a\r\nset b 1 nx\r\nincr c\r\nping\r\n").await;
    let heard = timeout(Duration::from_secs(2), async {
        for _ in 0..4 {
            client.hears("-LOADING ", "a command").await;
            while client.0.read_u8().await.expect("more") != b'\n' {}
        }
        client.hears("+PONG\r\n", "ping").await;
    });
    heard.await.expect("Jedis waits for 2 s");
    node.elect().await;
    client.says("exists a b c\r\nset a 1 nx\r\n", ":0\r\n+OK\r\n").await;
}
