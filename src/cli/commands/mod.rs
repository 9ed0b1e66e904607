//! The commands, with one folder per subject. `oarlock run` is in the sibling module `run`.
//!
//! | folder | commands |
//! |---|---|
//! | `locks` | `acquire`, `lock`, `renew`, `release`, `hand-over`, `session`, `value`, `fence` |
//! | `freezes` | `freeze`, `thaw`, `freezes` |
//! | `monitoring` | `inspect`, `list`, `why`, `history`, `watch`, `notify` |
//! | `access` | `tokens`, `issuers`, `pki`, `whoami`, `id-token`, `usage`, `offboard` |
//! | `cluster_admin` | `status`, `doctor`, `members`, `transfer` |
//! | `node` | `serve`, `dev`, `ready`, `audit` |
//! | `backups` | `backup`, `restore` |
//! | `kubernetes` | `gate`, `update-pods` |
//! | `load_tests` | `bench`, `prove` |
//! | `completions` | `completions`, `man` |

pub(super) mod access;
pub(super) mod backups;
pub(super) mod cluster_admin;
pub(super) mod completions;
pub(super) mod freezes;
pub(super) mod kubernetes;
pub(super) mod load_tests;
pub(super) mod locks;
pub(super) mod monitoring;
pub(super) mod node;
mod toml_file;
