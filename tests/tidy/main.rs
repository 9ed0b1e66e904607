//! Rules about the source text: sizes, imports between layers, banned calls, dead files,
//! and documents that agree with the tree.
//!
//! Every rule is a function from files to complaints. Its test runs it over the repository, and
//! also over bad examples, so that no rule passes because it finds nothing to check. The rules read
//! text, without macro expansion, so they catch mistakes but not malice. Changing `LAYERS` or
//! `BANS` is an architecture decision: give the reason in `docs/design.md`.

mod commands;
mod files;
mod habits;
mod imports;
mod layers;
mod pages;
mod sizes;
mod text;
mod tree;
mod wording;
