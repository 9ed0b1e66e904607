//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.

use super::*;

const ABORTED: &str = "-EXECABORT Transaction discarded because of previous errors.\r\n";

#[tokio::test(start_paused = true)]
async fn exec_applies_queued_commands_atomically() {
    let node = node();
    let (mut client, mut other) = (node.connect(), node.connect());
    client
        .assert_replies(
            "multi\r\nset a 1 nx\r\nincr a\r\nget a\r\n",
            "+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n",
        )
        .await;
    other.assert_replies("exists a\r\n", ":0\r\n").await;
    let script = "redis.call('rpush', KEYS[1], redis.call('get', KEYS[2])) return redis.call('llen', KEYS[1])";
    client
        .assert_replies(
            &format!("eval \"{script}\" 2 list a\r\nhget a f\r\nblpop none 0\r\nping\r\nexec\r\n"),
            "+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n*7\r\n+OK\r\n:2\r\n$1\r\n2\r\n:1\r\n\
             -WRONGTYPE Operation against a key holding the wrong kind of value\r\n*-1\r\n+PONG\r\n",
        )
        .await;
    other.assert_replies("get a\r\nlpop list\r\n", "$1\r\n2\r\n$1\r\n2\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn exec_aborts_after_rejected_command() {
    let node = node();
    let mut client = node.connect();
    for (command, rejection) in [
        ("get", "-ERR wrong number of arguments for 'get' command\r\n"),
        ("keys *", "-ERR 'keys' is not supported inside a transaction\r\n"),
        ("none", "-ERR unknown command 'none', with args beginning with: \r\n"),
        ("watch a", "-ERR WATCH inside MULTI is not allowed\r\n+OK\r\n"),
    ] {
        let commands = format!("multi\r\nset a 1\r\n{command}\r\nexec\r\ndel a\r\n");
        // A rejected WATCH does not abort the transaction, because it would not have been queued.
        if command.starts_with("watch") {
            let replies =
                "+OK\r\n+QUEUED\r\n-ERR WATCH inside MULTI is not allowed\r\n*1\r\n+OK\r\n:1\r\n";
            client.assert_replies(&commands, replies).await;
            continue;
        }
        client
            .assert_replies(&commands, &format!("+OK\r\n+QUEUED\r\n{rejection}{ABORTED}:0\r\n"))
            .await;
    }
    client.assert_replies("multi\r\nset a 1\r\ndiscard\r\n", "+OK\r\n+QUEUED\r\n+OK\r\n").await;
    client
        .assert_replies(
            "multi\r\nset a 1\r\nreset\r\nget a\r\n",
            "+OK\r\n+QUEUED\r\n+RESET\r\n$-1\r\n",
        )
        .await;
    client.assert_replies("multi\r\nset a 1\r\n", "+OK\r\n+QUEUED\r\n").await;
    drop(client);
    let mut other = node.connect();
    other.assert_replies("get a\r\n", "$-1\r\n").await;
    other
        .assert_replies(
            "multi\r\nmulti\r\nexec\r\n",
            "+OK\r\n-ERR MULTI calls can not be nested\r\n*0\r\n",
        )
        .await;
    other
        .assert_replies(
            "exec\r\ndiscard\r\n",
            "-ERR EXEC without MULTI\r\n-ERR DISCARD without MULTI\r\n",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn exec_does_nothing_after_missing_key_was_set_and_deleted() {
    let node = node();
    let (mut client, mut other) = (node.connect(), node.connect());
    for (key, reply) in [("a", "*-1\r\n"), ("ab", "*1\r\n+OK\r\n")] {
        // In the second round, the watched key has been set and deleted before the WATCH.
        client.assert_replies("watch a\r\n", "+OK\r\n").await;
        other.assert_replies(&format!("set {key} 1\r\n"), "+OK\r\n").await;
        other.assert_replies(&format!("del {key}\r\n"), ":1\r\n").await;
        let replies = format!("+OK\r\n+QUEUED\r\n{reply}");
        client.assert_replies("multi\r\nset b 1\r\nexec\r\n", &replies).await;
    }
}

#[tokio::test(start_paused = true)]
async fn exec_does_nothing_after_watched_key_changes() {
    let node = node();
    let (mut client, mut other) = (node.connect(), node.connect());
    let transaction = "multi\r\nset b 1\r\nexec\r\n";
    let (done, not_done) = ("+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n", "+OK\r\n+QUEUED\r\n*-1\r\n");
    for change in
        ["set a 1", "set a 2", "expire a 100", "get a", "del a", "hset a f 1", "hset a f 2"]
    {
        client.assert_replies("watch a b\r\n", "+OK\r\n").await;
        other.send(format!("{change}\r\necho end\r\n").as_bytes()).await;
        while other.0.read_u8().await.expect("a byte arrives") != b'd' {}
        other.assert_receives("\r\n", "echo").await;
        let expected = if change == "get a" { done } else { not_done };
        client.assert_replies(transaction, expected).await;
        // EXEC cleared the watched keys.
        client.assert_replies(transaction, done).await;
    }
    client.assert_replies("watch a\r\nunwatch\r\n", "+OK\r\n+OK\r\n").await;
    other.assert_replies("del a\r\n", ":1\r\n").await;
    client.assert_replies(transaction, done).await;
    // A key that expired and was set again has changed.
    client.assert_replies("set a me px 500\r\nwatch a\r\n", "+OK\r\n+OK\r\n").await;
    sleep(Duration::from_millis(501)).await;
    other.assert_replies("set a other nx\r\n", "+OK\r\n").await;
    client
        .assert_replies(
            "multi\r\ndel a\r\nexec\r\nget a\r\n",
            "+OK\r\n+QUEUED\r\n*-1\r\n$5\r\nother\r\n",
        )
        .await;
}
