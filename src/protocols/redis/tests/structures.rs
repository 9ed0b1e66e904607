//! Tests of hashes, lists, sets and sorted sets, blocking pops, and keyspace notifications.

use oarlock_core::command::{Acquire, Claim, Claims, LeaseLifetime, Mode};
use oarlock_core::ids::{LeaseId, LockName, Metadata, Owner};
use oarlock_core::time::{Grace, LockDelay, Wait};
use oarlock_service::replicator::Replicator as _;

use super::*;

#[tokio::test(start_paused = true)]
async fn empty_structure_deletes_key() {
    let node = node();
    let mut client = node.connect();
    for (add, remove) in [
        ("hset k a 1", "hdel k a"),
        ("rpush k a", "lpop k"),
        ("sadd k a", "srem k a"),
        ("zadd k 1 a", "zrem k a"),
    ] {
        client
            .assert_replies(&format!("{add}\r\nexpire k 100\r\nexists k\r\n"), ":1\r\n:1\r\n:1\r\n")
            .await;
        client.send(format!("{remove}\r\n").as_bytes()).await;
        client
            .assert_receives(if remove == "lpop k" { "$1\r\na\r\n" } else { ":1\r\n" }, remove)
            .await;
        client.assert_replies("exists k\r\ntype k\r\n", ":0\r\n+none\r\n").await;
    }
}

#[tokio::test(start_paused = true)]
async fn blocking_pop_receives_one_item() {
    let node = node();
    let (mut one, mut other, mut holder) = (node.connect(), node.connect(), node.connect());
    one.send(b"blpop a b 0\r\nping\r\n").await;
    other.send(b"brpop d 10\r\n").await;
    sleep(Duration::from_secs(5)).await;
    holder.assert_replies("set c 1\r\nrpush b x\r\n", "+OK\r\n:1\r\n").await;
    one.assert_receives("*2\r\n$1\r\nb\r\n$1\r\nx\r\n+PONG\r\n", "blpop").await;
    other.assert_receives("*-1\r\n", "brpop, whose time is over").await;
    holder
        .assert_replies(
            "rpush b x y\r\nbrpop b 0\r\nllen b\r\n",
            ":2\r\n*2\r\n$1\r\nb\r\n$1\r\ny\r\n:1\r\n",
        )
        .await;
    holder
        .assert_replies(
            "blpop c 0\r\n",
            "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n",
        )
        .await;
    // A disconnected client must not consume an item, even if it disconnected immediately.
    one.send(b"blpop a 0\r\n").await;
    sleep(Duration::from_secs(1)).await;
    drop(one);
    other.send(b"blpop a 0\r\n").await;
    drop(other);
    sleep(Duration::from_secs(1)).await;
    holder.assert_replies("rpush a x\r\n", ":1\r\n").await;
    sleep(Duration::from_secs(1)).await;
    holder.assert_replies("llen a\r\n", ":1\r\n").await;
}

/// Connects a client that blocks in `command`.
async fn blocked_client(node: &Node, command: &str) -> Client {
    let mut client = node.connect();
    client.send(format!("{command}\r\n").as_bytes()).await;
    // The paused clock advances only once all tasks are idle.
    sleep(Duration::from_millis(1)).await;
    client
}

#[tokio::test(start_paused = true)]
async fn push_costs_the_same_for_any_number_of_blocked_clients() {
    let mut costs = Vec::new();
    for count in [10, 200] {
        let node = node();
        let mut waiters = Vec::new();
        for _ in 0..count {
            waiters.push(blocked_client(&node, "blpop a 0").await);
        }

        let mut holder = node.connect();
        let visits_before = node.solo.visit_count();
        holder.assert_replies("rpush a x\r\n", ":1\r\n").await;
        waiters[0].assert_receives("*2\r\n$1\r\na\r\n$1\r\nx\r\n", "the first blpop").await;
        sleep(Duration::from_millis(1)).await;
        costs.push(node.solo.visit_count() - visits_before);
    }
    assert!(costs[1] <= 2 * costs[0], "reads of the state with 10 and 200 waiters: {costs:?}");
}

#[tokio::test(start_paused = true)]
async fn blocked_client_is_served_whatever_the_clients_before_it_wait_for() {
    let node = node();
    let _mover = blocked_client(&node, "blmove empty a left left 0").await;
    let mut impatient = blocked_client(&node, "blpop a 1").await;
    let departed = blocked_client(&node, "blpop a 0").await;
    let mut either = blocked_client(&node, "blpop a b 0").await;
    let mut first = blocked_client(&node, "blpop a 0").await;
    let mut second = blocked_client(&node, "blpop a 0").await;

    impatient.assert_receives("*-1\r\n", "blpop, whose time is over").await;
    drop(departed);
    let mut holder = node.connect();
    holder.assert_replies("rpush b x\r\n", ":1\r\n").await;
    either.assert_receives("*2\r\n$1\r\nb\r\n$1\r\nx\r\n", "blpop of two lists").await;

    holder.assert_replies("rpush a y z\r\n", ":2\r\n").await;
    first.assert_receives("*2\r\n$1\r\na\r\n$1\r\ny\r\n", "the first blpop").await;
    second.assert_receives("*2\r\n$1\r\na\r\n$1\r\nz\r\n", "the second blpop").await;
}

#[tokio::test(start_paused = true)]
async fn client_that_closes_during_its_pop_takes_no_item() {
    for (command, items, rest) in [
        ("blpop other a 0", "x", "*1\r\n$1\r\nx\r\n"),
        ("blpop a 0", "x y", "*2\r\n$1\r\nx\r\n$1\r\ny\r\n"),
        ("brpop a 0", "x y", "*2\r\n$1\r\nx\r\n$1\r\ny\r\n"),
    ] {
        let node = node();
        node.solo.delay_commits(Duration::from_millis(20));
        let departing = blocked_client(&node, command).await;
        sleep(Duration::from_secs(1)).await;

        let mut holder = node.connect();
        let length = format!(":{}\r\n", items.split(' ').count());
        holder.assert_replies(&format!("rpush a {items}\r\n"), &length).await;
        sleep(Duration::from_millis(10)).await;
        drop(departing);

        sleep(Duration::from_secs(1)).await;
        holder.assert_replies("lrange a 0 -1\r\n", rest).await;
    }
}

#[tokio::test(start_paused = true)]
async fn item_of_closed_client_returns_to_emptied_list_with_its_ttl() {
    let node = node();
    node.solo.delay_commits(Duration::from_millis(20));
    let mut holder = node.connect();

    let departing = blocked_client(&node, "blpop a 0").await;
    sleep(Duration::from_secs(1)).await;
    let push = "multi\r\nrpush a x\r\nexpire a 5\r\nexec\r\n";
    holder.assert_replies(push, "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n:1\r\n").await;
    sleep(Duration::from_millis(10)).await;
    drop(departing);
    sleep(Duration::from_secs(1)).await;
    holder.assert_replies("llen a\r\n", ":1\r\n").await;
    sleep(Duration::from_secs(5)).await;
    holder.assert_replies("llen a\r\n", ":0\r\n").await;

    let departing = blocked_client(&node, "blpop b 0").await;
    sleep(Duration::from_secs(1)).await;
    holder.assert_replies("rpush b x y\r\n", ":2\r\n").await;
    sleep(Duration::from_millis(10)).await;
    drop(departing);
    holder.assert_replies("lpop b\r\n", "$1\r\ny\r\n").await;
    sleep(Duration::from_secs(1)).await;
    holder.assert_replies("lrange b 0 -1\r\n", "*1\r\n$1\r\nx\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn killed_client_takes_no_item() {
    let node = node();
    let mut killed = blocked_client(&node, "blpop a 0\r\nset after 1").await;

    let mut operator = node.connect();
    operator.assert_replies("client kill type normal\r\nrpush a x\r\n", ":1\r\n:1\r\n").await;
    assert_eq!(killed.read_until_closed().await, "");
    operator.assert_replies("llen a\r\nexists after\r\n", ":1\r\n:0\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn client_that_kills_itself_gets_no_reply_to_later_commands() {
    for later in ["set after 1", "incr after", "ping"] {
        let node = node();
        let mut client = node.connect();
        client.send(format!("client kill type normal skipme no\r\n{later}\r\n").as_bytes()).await;
        assert_eq!(client.read_until_closed().await, ":1\r\n", "{later}");
        node.connect().assert_replies("exists after\r\n", ":0\r\n").await;
    }
}

#[tokio::test(start_paused = true)]
async fn killed_client_gets_no_error_for_rest_of_its_pipeline() {
    let node = node();
    node.solo.delay_commits(Duration::from_millis(20));
    let mut killed = blocked_client(&node, "incr before\r\nincr after").await;

    let mut operator = node.connect();
    operator.assert_replies("client kill type normal\r\n", ":1\r\n").await;
    let replies = killed.read_until_closed().await;
    assert!(!replies.contains("LOADING"), "{replies}");
    operator.assert_replies("exists after\r\n", ":0\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn blocked_client_keeps_waiting_while_its_key_has_another_type() {
    let replace_in_one_step = "multi\r\ndel a\r\nrpush a x\r\nexec\r\n";
    for (command, push, reply) in [
        ("blpop a 0", "del a\r\nrpush a x\r\n", "*2\r\n$1\r\na\r\n$1\r\nx\r\n"),
        ("blpop a 0", replace_in_one_step, "*2\r\n$1\r\na\r\n$1\r\nx\r\n"),
        ("blpop a b 0", "rpush b x\r\n", "*2\r\n$1\r\nb\r\n$1\r\nx\r\n"),
        ("blmove a b left left 0", "del a\r\nrpush a x\r\n", "$1\r\nx\r\n"),
        ("blmove b a left left 0", "rpush b x\r\n", "-WRONGTYPE"),
        ("blpop a 5", "", "*-1\r\n"),
    ] {
        for (create, created) in [("set a 1\r\n", "+OK\r\n"), ("sadd a 1\r\n", ":1\r\n")] {
            let node = node();
            let mut waiter = blocked_client(&node, command).await;
            let mut holder = node.connect();
            holder.assert_replies(create, created).await;
            sleep(Duration::from_secs(1)).await;

            holder.send(push.as_bytes()).await;
            waiter.assert_receives(reply, command).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lpos_finds_items() {
    let node = node();
    let mut client = node.connect();
    client.assert_replies("rpush l a b c b b\r\n", ":5\r\n").await;
    for (command, reply) in [
        ("lpos l b", ":1\r\n"),
        ("lpos l x", "$-1\r\n"),
        ("lpos l b rank 2", ":3\r\n"),
        ("lpos l b rank -1", ":4\r\n"),
        ("lpos l b count 2", "*2\r\n:1\r\n:3\r\n"),
        ("lpos l b count 0 rank -2", "*2\r\n:3\r\n:1\r\n"),
        ("lpos l c maxlen 2", "$-1\r\n"),
        ("lpos l x count 1", "*0\r\n"),
        ("lpos none x", "$-1\r\n"),
        ("lpos l b count -1", "-ERR COUNT can't be negative\r\n"),
        ("lpos l b rank", "-ERR syntax error\r\n"),
    ] {
        client.assert_replies(&format!("{command}\r\n"), reply).await;
    }
}

#[tokio::test(start_paused = true)]
async fn zinterstore_applies_weights() {
    let node = node();
    let mut client = node.connect();
    client
        .assert_replies("zadd a 1 x 2 y\r\nzadd b 10 y 20 z\r\nsadd c y\r\n", ":2\r\n:2\r\n:1\r\n")
        .await;
    for (command, score) in [
        ("zinterstore to 2 a b", "12"),
        ("zinterstore to 2 a b weights 1 0", "2"),
        ("zinterstore to 3 a b c weights 3 1 5 aggregate max", "10"),
        ("zinterstore a 2 a b aggregate min", "2"),
    ] {
        client.assert_replies(&format!("{command}\r\n"), ":1\r\n").await;
        let to = command.split(' ').nth(1).expect("the command has a key");
        let length = score.len();
        client
            .assert_replies(&format!("zscore {to} y\r\n"), &format!("${length}\r\n{score}\r\n"))
            .await;
    }
    client.assert_replies("zinterstore to 2 a none\r\nexists to\r\n", ":0\r\n:0\r\n").await;
    client
        .assert_replies("zinterstore to 1 a weights x\r\n", "-ERR weight value is not a float\r\n")
        .await;
    client.assert_replies("zinterstore to 3 a b\r\n", "-ERR syntax error\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn subscriber_receives_del_and_expired_notifications() {
    let node = node();
    let (mut waiter, mut holder) = (node.connect(), node.connect());
    waiter
        .assert_replies(
            "subscribe __keyevent@0__:expired\r\n",
            "*3\r\n$9\r\nsubscribe\r\n$22\r\n__keyevent@0__:expired\r\n:1\r\n",
        )
        .await;
    waiter
        .assert_replies(
            "subscribe __keyspace@0__:a\r\n",
            "*3\r\n$9\r\nsubscribe\r\n$16\r\n__keyspace@0__:a\r\n:2\r\n",
        )
        .await;
    holder.assert_replies("set a 1\r\nset b 1 px 300\r\ndel a\r\n", "+OK\r\n+OK\r\n:1\r\n").await;
    waiter
        .assert_receives("*3\r\n$7\r\nmessage\r\n$16\r\n__keyspace@0__:a\r\n$3\r\ndel\r\n", "del")
        .await;
    waiter
        .assert_receives(
            "*3\r\n$7\r\nmessage\r\n$22\r\n__keyevent@0__:expired\r\n$1\r\nb\r\n",
            "an end",
        )
        .await;
}

#[tokio::test(start_paused = true)]
async fn script_acquires_first_free_of_many_keys() {
    let node = node();
    let mut client = node.connect();
    let keys = (0..200).map(|key| format!("place-{key}")).collect::<Vec<_>>().join(" ");
    let take = "for i, holder in ipairs(redis.call('mget', unpack(KEYS))) do if not holder then \
                redis.call('set', KEYS[i], ARGV[1]) return i end end return 0";
    for place in 1..4 {
        client
            .assert_replies(&format!("eval \"{take}\" 200 {keys} me\r\n"), &format!(":{place}\r\n"))
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn rotated_list_keeps_ttl() {
    let node = node();
    let mut client = node.connect();
    client.assert_replies("rpush k a\r\nexpire k 60\r\n", ":1\r\n:1\r\n").await;
    client
        .assert_replies(
            "rpoplpush k k\r\nlmove k k left left\r\nttl k\r\n",
            "$1\r\na\r\n$1\r\na\r\n:60\r\n",
        )
        .await;
    client.assert_replies("rpush k b c\r\nrpoplpush k k\r\n", ":3\r\n$1\r\nc\r\n").await;
    client.assert_replies("lrange k 0 -1\r\n", "*3\r\n$1\r\nc\r\n$1\r\na\r\n$1\r\nb\r\n").await;
    client.assert_replies("rpoplpush none none\r\n", "$-1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn move_at_size_limit_loses_no_item() {
    let node = node();
    let mut client = node.connect();
    let item = "x".repeat(9_000);
    for list in ["source", "full"] {
        assert_eq!(client.call(&["rpush", list, &item]).await, ":1");
    }

    assert!(client.call(&["rpoplpush", "source", "full"]).await.starts_with("-ERR"));
    client.assert_replies("rpoplpush full full\r\n", &format!("$9000\r\n{item}\r\n")).await;
    client.assert_replies("llen source\r\nllen full\r\n", ":1\r\n:1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn size_limit_discards_all_writes_of_script_or_transaction() {
    let node = node();
    let mut client = node.connect();
    let item = "x".repeat(9_000);
    for list in ["source", "full"] {
        assert_eq!(client.call(&["rpush", list, &item]).await, ":1");
    }

    for script in [
        "redis.call('keys', redis.call('lpop', 'source'))",
        "redis.call('rpush', 'full', redis.call('lpop', 'source'))",
        "redis.pcall('publish', 'channel', redis.call('lpop', 'source')) return 1",
    ] {
        let reply = client.call(&["eval", script, "0"]).await;
        assert!(reply.contains("at most"), "{script}: {reply}");
    }
    client.assert_replies("multi\r\ndel source\r\n", "+OK\r\n+QUEUED\r\n").await;
    assert_eq!(client.call(&["rpush", "full", &item]).await, "+QUEUED");
    assert!(client.call(&["exec"]).await.contains("at most"));
    client.assert_replies("llen source\r\nllen full\r\n", ":1\r\n:1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn lock_of_another_protocol_reads_as_empty_with_finite_ttl() {
    let node = node();
    let lock = LockName::new("redis/0/k").expect("the name is valid");
    let (owner, lease_id) = (Owner::new("ann").expect("the owner is valid"), LeaseId(7));
    let acquire = Acquire {
        claims: Claims::One(Claim {
            lease_id,
            name: lock,
            mode: Mode::Exclusive,
            lock_delay: LockDelay::NONE,
        }),
        owner,
        lifetime: LeaseLifetime::Forever,
        wait: Wait::NONE,
        grace: Grace::NONE,
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    };
    node.solo.propose(acquire.into()).await.expect("the lock is granted");
    let mut client = node.connect();
    client.assert_replies("exists k\r\nhexists k me\r\npttl k\r\n", ":1\r\n:0\r\n:1000\r\n").await;
    client
        .assert_replies(
            "hset k me 1\r\n",
            "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n",
        )
        .await;

    // The list that reads as empty accepts no item, which must stay where it is.
    assert_eq!(client.call(&["rpush", "source", "a"]).await, ":1");
    assert!(client.call(&["rpoplpush", "source", "k"]).await.starts_with("-WRONGTYPE"));
    let script = "redis.call('rpush', 'k', redis.call('lpop', 'source'))";
    assert!(client.call(&["eval", script, "0"]).await.starts_with("-WRONGTYPE"));
    assert_eq!(client.call(&["llen", "source"]).await, ":1");
}

#[tokio::test(start_paused = true)]
async fn replies_are_sent_before_a_pipelined_command_blocks() {
    let node = node();
    let mut client = node.connect();
    client.assert_replies("set k v nx px 500\r\nblpop list 0\r\n", "+OK\r\n").await;
}
