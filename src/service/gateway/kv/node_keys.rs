//! Reads and writes keys with the node's own authority, for the bookkeeping of a protocol.
//!
//! Bookkeeping can involve the keys of all teams, so it must not depend on the permissions of the
//! client that happens to trigger it. Nothing here checks a permission, and the results must never
//! reach a client. Reads come from the local state, and may be stale.

use oarlock_core::command::Txn;
use oarlock_core::ids::LockName;
use oarlock_core::query::{KeyPage, KeyView};

use crate::Service;
use crate::read::queries::query_local;
use crate::rpc::error::ServiceError;
use crate::rpc::typed::{self, TypedQuery};

/// Maximum number of keys per page. A page is read in one chunk.
const PAGE_KEYS: u32 = 256;

impl Service {
    /// Reads a key from the local state.
    pub fn local_key(&self, name: &LockName) -> KeyView {
        let now = self.replicator.lease_now();
        let views = self.replicator.with_machine(|machine| machine.keys([name].into_iter(), now));
        views.into_iter().next().unwrap_or(KeyView::Free)
    }

    /// Lists one page of the keys under a prefix from the local state.
    pub async fn local_key_page(
        &self,
        prefix: &str,
        after: Option<&LockName>,
    ) -> Result<KeyPage, ServiceError> {
        let after = after.map(|name| name.as_str().to_owned());
        let TypedQuery { query, decoder } = typed::key_page(prefix.to_owned(), after, PAGE_KEYS);
        Ok(decoder.of(query_local(self.replicator.as_ref(), &query).await)?.body)
    }

    /// Proposes a transaction without waiting for its outcome. Does nothing unless this node is the
    /// leader.
    pub fn propose_as_node(&self, txn: Txn) {
        self.replicator.propose_detached(txn.into());
    }
}
