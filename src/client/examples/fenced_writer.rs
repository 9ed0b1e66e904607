//! A store that checks fencing tokens, and so rejects a writer that has lost its lock without
//! noticing.
//!
//! Start `oarlock dev`, and run `cargo run -p oarlock-client --example fenced_writer`.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use oarlock_client::{Client, ClientError, Options};

/// Stores the greatest token with the data. A database would update both in one transaction.
#[derive(Debug, Default)]
pub(crate) struct Store {
    greatest_token: u64,
    pub(crate) text: String,
}

impl Store {
    /// Writes unless a later holder has already written. Returns whether the write was accepted.
    pub(crate) fn write(&mut self, token: u64, text: &str) -> bool {
        if token < self.greatest_token {
            return false;
        }
        self.greatest_token = token;
        text.clone_into(&mut self.text);
        true
    }
}

/// Runs two writers, the first of which loses its lock to the second. Returns which writes the
/// store accepted.
pub(crate) async fn two_writers(
    client: &Client,
    store: &mut Store,
) -> Result<[bool; 3], ClientError> {
    let first = client.lock("ledger").owner("first").acquire().await?;
    let before = store.write(first.token(), "by the first");
    // An operator force-releases the lock without a lock-delay, so the first writer has no time to
    // notice.
    client.force_release("ledger", Some(first.token()), "to show fencing", Some(0)).await?;
    let second = client.lock("ledger").owner("second").acquire().await?;
    let second_write = store.write(second.token(), "by the second");
    let late = store.write(first.token(), "late, by the first");
    second.release().await?;
    Ok([before, second_write, late])
}

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    let mut store = Store::default();
    let taken = two_writers(&Client::new(Options::default()), &mut store).await?;
    println!("first, second, and first again: {taken:?}; the store has {:?}", store.text);
    Ok(())
}
