//! Checks on the repository's source text: file sizes, imports between layers, banned calls, dead
//! files, and agreement between the documentation and the code.
//!
//! Each check is a function from a list of files to a list of violations. Its test runs it on the
//! repository, and also on examples that must fail, so that a check cannot pass merely because it
//! matches nothing.
//!
//! The checks read text, without parsing or macro expansion. They catch mistakes, not deliberate
//! evasion. Changing `BANS` in `layers.rs` is an architecture decision, so give the reason in
//! `docs/internals`.

mod commands;
mod files;
mod imports;
mod layers;
mod pages;
mod queries;
mod sizes;
mod text;
mod tree;
mod wording;
