//! Values that are too long for one payload.

use super::*;

fn command(words: &[&str]) -> String {
    let word = |word: &&str| format!("${}\r\n{word}\r\n", word.len());
    format!("*{}\r\n{}", words.len(), words.iter().map(word).collect::<String>())
}

fn value(length: usize) -> String {
    "0123456789abcdef!".chars().cycle().take(length).collect()
}

#[tokio::test(start_paused = true)]
async fn a_long_value_is_written_and_read_as_a_whole() {
    let node = node();
    let (mut one, mut other) = (node.connect(), node.connect());
    for length in [16_384, 16_385, 65_504, 65_505, 1 << 20, 20_000] {
        let value = value(length);
        one.says(&command(&["set", "k", &value]), "+OK\r\n").await;
        other.says("get k\r\n", &format!("${length}\r\n{value}\r\n")).await;
    }
    let next = value(300_000);
    one.says(&command(&["setnx", "k", &next]), ":0\r\n").await;
    one.says(&command(&["set", "k", &next, "nx"]), "$-1\r\n").await;
    one.says("type k\r\nttl k\r\nexpire k 100\r\n", "+string\r\n:-1\r\n:1\r\n").await;
    one.says(&command(&["set", "k", &next, "xx", "ex", "50"]), "+OK\r\n").await;
    one.says("ttl k\r\ndel k\r\nget k\r\n", ":50\r\n:1\r\n$-1\r\n").await;
    one.says(&command(&["setex", "k", "10", &next]), "+OK\r\n").await;
    sleep(Duration::from_secs(11)).await;
    one.says("get k\r\n", "$-1\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn what_cannot_take_a_long_value_names_the_limit() {
    let node = node();
    let mut client = node.connect();
    let too_long = |length, most| {
        format!("-ERR a value has at most {most} bytes here, this one has {length}\r\n")
    };
    let (long, longer) = (value(20_000), value((1 << 20) + 1));
    client.says(&command(&["set", "k", &longer]), &too_long(longer.len(), 1 << 20)).await;
    for words in [&["set", "k", &long, "get"][..], &["getset", "k", &long], &["mset", "k", &long]] {
        client.says(&command(words), &too_long(20_000, 16_384)).await;
    }
    client.says("exists k\r\n", ":0\r\n").await;
    client.says(&command(&["set", "k", &long]), "+OK\r\n").await;
    let refused = "-ERR a value of more than 16384 bytes is read by GET alone, outside of scripts and transactions\r\n";
    client.says("mget k\r\ngetdel k\r\n", &refused.repeat(2)).await;
    client
        .says(
            "llen k\r\n",
            "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n",
        )
        .await;
    let mut client = node.connect();
    client.send(b"*3\r\n$3\r\nset\r\n$1\r\nk\r\n$2000000\r\n").await;
    client.send(value(2_000_000).as_bytes()).await;
    let refused = "-ERR Protocol error: a command has at most 1114112 bytes here\r\n";
    assert_eq!(client.last().await, refused);
}

#[tokio::test(start_paused = true)]
async fn a_place_is_free_again_once_its_key_has_another_value() {
    let node = node();
    let mut client = node.connect();
    let value = value(20_000);
    for end in ["del k", "set k short", "expire k 0", "flushdb"] {
        for _ in 0..40 {
            client.says(&command(&["set", "k", &value]), "+OK\r\n").await;
            client.send(format!("{end}\r\necho end\r\n").as_bytes()).await;
            while client.0.read_u8().await.expect("a reply") != b'd' {}
            client.hears("\r\n", "echo").await;
        }
    }
    for key in 0..128 {
        client.says(&command(&["set", &key.to_string(), &value]), "+OK\r\n").await;
    }
    let refused = "-OOM at most 128 keys have values of more than 16384 bytes\r\n";
    client.says(&command(&["set", "k", &value]), refused).await;
    client.says(&command(&["set", "7", &value]), refused).await;
    client.says("del 7\r\n", ":1\r\n").await;
    client.says(&command(&["set", "k", &value]), "+OK\r\n").await;
}
