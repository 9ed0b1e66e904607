//! Detects panics in node and client tasks.
//!
//! tokio catches a panic, so the task would silently disappear. Shutting down the runtime instead
//! would drop half-finished work, which could panic again and abort the process with all its seeds.
//! A panic hook therefore records the first panic of each thread, which fails that thread's seed.

use std::cell::RefCell;
use std::panic::{set_hook, take_hook};
use std::sync::Once;

thread_local! {
    static FIRST: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs the hook if necessary, and clears this thread's recorded panic.
pub(crate) fn watch() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = take_hook();
        set_hook(Box::new(move |panic| {
            let text = panic.payload_as_str().unwrap_or("without a word").to_owned();
            FIRST.with_borrow_mut(|first| first.get_or_insert(text).len());
            before(panic);
        }));
    });
    FIRST.with_borrow_mut(|first| *first = None);
}

/// The message of the first panic.
pub(crate) fn first() -> Option<String> {
    FIRST.with_borrow(Clone::clone)
}
