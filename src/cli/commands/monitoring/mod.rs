//! The commands that observe locks: their state (`inspect`, `list`, `why`), their past (`history`)
//! and their events (`watch`, `notify`).
//!
//! None of them changes the locks that it observes. The health of the cluster itself is the subject
//! of `cluster_admin`.

pub(crate) mod history;
pub(crate) mod inspect;
pub(crate) mod list;
pub(crate) mod notify;
pub(crate) mod watch;
pub(crate) mod why;
