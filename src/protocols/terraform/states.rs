//! Lock and state operations.
//!
//! Each change is a read-modify-write closure. The service commits its writes only if the locks
//! that it read are unchanged, and otherwise runs it again.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use oarlock_core::command::{Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::ids::{LockName, Owner, Payload, Token};
use oarlock_core::named::HolderId;
use oarlock_core::query::KeyView;
use oarlock_core::time::PayloadTtl;
use oarlock_service::Service;
use oarlock_service::gateway::callers::continuation::KeySearch;
use oarlock_service::gateway::callers::upkeep::UpkeepTarget;
use oarlock_service::gateway::kv::{KeySnapshot, token_of};
use oarlock_service::identity::auth::permission::{Action, Scope};
use oarlock_service::request::RequestContext;

use super::chunk_window::SharedChunkWindow;
use super::chunks::{self, ChunkedState};
use super::download::ReadError;
use super::error::TerraformError;
use super::lock_info::{LockInfo, foreign_holder_info, holder_info, with_credential};
use super::upload::UploadMemory;
use super::versions::{RetainedVersions, Version};
use crate::net::owner::{owner, with_subject};
use crate::net::stopwatch::timed;

/// TTL of an uploaded chunk until its state is committed.
const CHUNK_TTL_MS: u64 = 10 * 60 * 1_000;
/// Number of attempts to read a chunked state while other clients keep replacing it.
const READ_ATTEMPTS_MAX: usize = 5;

/// The stored state that a write may replace.
#[derive(Debug, Clone, Copy)]
pub(super) enum Replaces {
    Any,
    /// Only the state with this fencing token. `None` means that no state is stored.
    Version(Option<Token>),
}

/// The limits that all reads and writes of states on a node share.
pub(super) struct Transfers {
    pub(super) upload_memory: UploadMemory,
    chunk_window: SharedChunkWindow,
    versions: RetainedVersions,
}

impl Transfers {
    pub(super) fn new() -> Self {
        Self {
            upload_memory: UploadMemory::new(),
            chunk_window: SharedChunkWindow::default(),
            versions: RetainedVersions::default(),
        }
    }
}

/// One Terraform state and its lock, accessed on behalf of one request.
pub(super) struct Backend<'a> {
    pub(super) service: &'a Arc<Service>,
    pub(super) transfers: &'a Transfers,
    pub(super) request: &'a RequestContext,
    pub(super) lock: LockName,
    pub(super) state: LockName,
}

impl Backend<'_> {
    /// Acquires the lock with the lock info in `body`. A retry with the same id succeeds. If
    /// `holder` is given, the lock is released when that named holder's run ends.
    pub(super) async fn lock(
        &self,
        body: &[u8],
        holder: Option<&HolderId>,
    ) -> Result<(), TerraformError> {
        let Self { service, request, lock, .. } = self;
        let credential = request.caller.id();
        let payload = Payload::new(&with_credential(body, credential.as_deref()))?;
        let info = LockInfo::read(payload.as_bytes())?;
        // The owner is Terraform's `Who`, followed by the CI run and the subject of any JWT. `Who`
        // is `user@host`, so `owner` need not append the client's address to identify the machine.
        let client_address = None;
        let owner = with_subject(owner(&info.who, client_address), &request.caller);

        let result = service.change_as(request, holder, [lock.clone()], |keys, changes| {
            match view(keys, lock) {
                KeyView::Free => {
                    changes
                        .insert(lock.clone(), service.put_payload(owner.clone(), payload.clone()));
                }
                // A retry finds its own lock info.
                KeyView::Held { payload, .. } if self.is_own_lock(payload, &info.id) => {}
                held => return Err(held.into()),
            }
            Ok(())
        });
        result.await
    }

    /// Counts an unlock or a state write under the lock with this id as upkeep, and returns the
    /// context in which it runs. Returns `None` if the caller's JWT has expired and the lock is
    /// free.
    pub(super) async fn upkeep_context(
        &self,
        id: &str,
    ) -> Result<Option<RequestContext>, TerraformError> {
        let is_own = |payload: &Payload| self.is_own_lock(payload, id);
        let target = UpkeepTarget::Key(&self.lock, &is_own);
        self.service.count_upkeep(&self.request.caller, target).await?;
        self.continue_apply(is_own).await
    }

    /// Returns the context in which a read of the state runs. The request has no lock id.
    pub(super) async fn read_context(&self) -> Result<RequestContext, TerraformError> {
        let credential = self.request.caller.id();
        let is_own = |payload: &Payload| {
            LockInfo::read(payload.as_bytes())
                .is_ok_and(|info| !info.has_other_credential(credential.as_deref()))
        };
        Ok(self.continue_apply(is_own).await?.unwrap_or_else(|| self.request.clone()))
    }

    /// Terraform never refreshes its password, so a JWT has usually expired when an apply ends.
    async fn continue_apply(
        &self,
        is_own: impl Fn(&Payload) -> bool,
    ) -> Result<Option<RequestContext>, TerraformError> {
        let search = KeySearch::Name(&self.lock);
        Ok(self.service.continue_with_key(self.request, search, is_own).await?)
    }

    /// Returns the same state and lock for another context.
    pub(super) fn with_request<'b>(&'b self, request: &'b RequestContext) -> Backend<'b> {
        Backend {
            service: self.service,
            transfers: self.transfers,
            request,
            lock: self.lock.clone(),
            state: self.state.clone(),
        }
    }

    /// Whether the stored lock info has this id and does not belong to another credential.
    fn is_own_lock(&self, payload: &Payload, id: &str) -> bool {
        let Ok(info) = LockInfo::read(payload.as_bytes()) else { return false };
        info.id == id && !info.has_other_credential(self.request.caller.id().as_deref())
    }

    /// Releases the lock with this id, or any Terraform client's lock if `id` is `None`.
    ///
    /// A forced unlock requires the `force` permission. Terraform sends no id in that case, but
    /// `OpenTofu` sends the holder's id. Releasing the lock of another credential therefore
    /// requires `force` even if the id matches.
    pub(super) async fn unlock(&self, id: Option<&str>) -> Result<(), TerraformError> {
        let Self { service, request, lock, .. } = self;
        if id.is_none() {
            self.require_force()?;
        }

        let result = service.change(request, [lock.clone()], |keys, changes| {
            match view(keys, lock) {
                // An unlock is idempotent, so that a retry succeeds.
                KeyView::Free => {}
                KeyView::Held { payload, .. } if id.is_none_or(|id| has_id(payload, id)) => {
                    // The id matches, but another credential has acquired the lock.
                    if let Some(id) = id
                        && !self.is_own_lock(payload, id)
                    {
                        self.require_force()?;
                    }
                    changes.insert(lock.clone(), Mutation::Release);
                }
                // The lock has another id, or is unavailable for a reason other than Terraform.
                held => return Err(held.into()),
            }
            Ok(())
        });
        result.await
    }

    fn require_force(&self) -> Result<(), TerraformError> {
        let scope = Scope::Name(self.lock.as_str());
        Ok(self.service.permit(&self.request.caller, Action::Force, scope)?)
    }

    /// Runs `read` on the current version of the state, and again if another client replaces that
    /// version meanwhile. Returns `None` if no state is stored.
    pub(super) async fn read<T, F: Future<Output = Result<T, ReadError>>>(
        &self,
        read: impl Fn(Arc<Version>) -> F,
    ) -> Result<Option<T>, TerraformError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let Some(version) = self.current_version().await? else { return Ok(None) };
            match read(version).await {
                Err(ReadError::Replaced) => {}
                result => return Ok(Some(result?)),
            }
        }
        Err(TerraformError::being_written())
    }

    async fn current_version(&self) -> Result<Option<Arc<Version>>, TerraformError> {
        let Self { service, request, state, .. } = self;
        let keys = service.read_keys(request, [state.clone()].into()).await?;
        let KeyView::Held { payload, .. } = view(&keys, state) else { return Ok(None) };

        let names = chunks::names(state, payload);
        if names.is_empty() {
            // The payload is not a manifest, but the state itself.
            return Ok(Some(Version::from_chunks(std::slice::from_ref(payload))));
        }
        Ok(Some(self.transfers.versions.open(names, self.service)))
    }

    /// Reads the fencing tokens of the lock and of the stored state. Each version of a state has
    /// its own token.
    pub(super) async fn tokens(&self) -> Result<(Option<Token>, Option<Token>), TerraformError> {
        let Self { service, request, lock, state, .. } = self;
        let keys = service.read_keys(request, [lock.clone(), state.clone()].into()).await?;
        Ok((token_of(view(&keys, lock)), token_of(view(&keys, state))))
    }

    /// Stores chunks of an uncommitted state in one transaction, with a TTL.
    async fn upload_chunks(
        &self,
        chunks: &[(LockName, Payload)],
        writer: &Owner,
    ) -> Result<(), TerraformError> {
        // The TTL removes the chunks if their state is never committed.
        let ttl = PayloadTtl::new(CHUNK_TTL_MS).map(NewTtl::Ms)?;
        let lease_ids: Vec<_> = chunks.iter().map(|_| self.service.mint_lease_id()).collect();

        // Include the Terraform lock and use its holder as the owner, so that a freeze does not
        // block the upload: current holders may continue during a freeze.
        let names =
            chunks.iter().map(|(name, _)| name).chain([&self.lock]).cloned().collect::<Vec<_>>();
        let result = self.service.change(self.request, names, |keys, changes| {
            let owner = match view(keys, &self.lock) {
                KeyView::Held { owner, .. } => owner.clone(),
                KeyView::Free | KeyView::Other(_) => writer.clone(),
            };
            for ((name, chunk), &lease_id) in chunks.iter().zip(&lease_ids) {
                let put = Put { lease_id, owner: owner.clone(), payload: chunk.clone(), ttl };
                changes.insert(name.clone(), Mutation::Put(put));
            }
            Ok(())
        });
        result.await
    }

    /// Returns the owner to record for a write, or the error if the write is not allowed. With an
    /// `id`, the caller must hold the lock under that id. Without one, the lock must be free, and the
    /// owner is `anonymous`.
    fn writer(
        &self,
        keys: &KeySnapshot,
        id: Option<&str>,
        anonymous: &Owner,
    ) -> Result<Owner, TerraformError> {
        let writer = match (view(keys, &self.lock), id) {
            (KeyView::Free, None) => anonymous.clone(),
            (KeyView::Held { payload, owner, .. }, Some(id)) if self.is_own_lock(payload, id) => {
                owner.clone()
            }
            (held, _) => return Err(held.into()),
        };

        // The state cannot be replaced while another protocol holds the lock that stores it.
        match view(keys, &self.state) {
            held @ KeyView::Other(_) => Err(held.into()),
            KeyView::Free | KeyView::Held { .. } => Ok(writer),
        }
    }

    /// Fails if a write would be rejected now, so that it is neither compressed nor uploaded.
    pub(super) async fn check_write(
        &self,
        id: Option<&str>,
        anonymous: &Owner,
    ) -> Result<(), TerraformError> {
        let Self { service, request, lock, state, .. } = self;
        for name in [lock, state] {
            service.permit(&request.caller, Action::Acquire, Scope::Name(name.as_str()))?;
        }
        let read = service.read_keys(request, [lock.clone(), state.clone()].into());
        let (keys, read_time) = timed(read).await;
        self.transfers.chunk_window.record_read_time(read_time);
        self.writer(&keys?, id, anonymous).map(drop)
    }

    /// Writes a state, if [`Self::writer`] allows it. A rejected write leaves no chunks behind.
    pub(super) async fn write(
        &self,
        id: Option<&str>,
        compressed: &[Payload],
        anonymous: &Owner,
        replaces: Replaces,
    ) -> Result<(), TerraformError> {
        let Self { service, request, lock, state, .. } = self;
        let ChunkedState { payload, chunks } =
            chunks::name_chunks(state, compressed, service.mint_lease_id())?;

        // One transaction replaces the state, makes its chunks permanent, and deletes the old ones.
        let commit = |keys: &KeySnapshot, changes: &mut BTreeMap<LockName, Mutation>| {
            let writer = self.writer(keys, id, anonymous)?;
            // A write whose client has disconnected has checked that the stored state is older than
            // its own. That check holds only for the version that it read.
            if let Replaces::Version(token) = replaces
                && token != token_of(view(keys, state))
            {
                return Err(TerraformError::being_written());
            }

            changes.extend(release_chunks(keys, state));
            let persist = Mutation::Write { payload: None, ttl: NewTtl::Never };
            changes.extend(chunks.iter().map(|(name, _)| (name.clone(), persist.clone())));
            changes.insert(state.clone(), service.put_payload(writer, payload.clone()));
            Ok(())
        };

        // The chunks are uploaded first. Their names are recorded, to discard them after a failure.
        // `anonymous` owns them only if the lock has no holder.
        let mut uploaded = Vec::new();
        let upload = async {
            let window = self.transfers.chunk_window.join();
            while uploaded.len() < chunks.len() {
                let rest = &chunks[uploaded.len()..];
                let room = window.reserve(rest.len()).await;
                let batch = &rest[..room.chunk_count];
                room.run(self.upload_chunks(batch, anonymous)).await?;
                uploaded.extend(batch.iter().map(|(name, _)| name.clone()));
            }
            service.change(request, [lock.clone(), state.clone()], commit).await
        };
        let result: Result<(), TerraformError> = upload.await;

        // After an unknown outcome, the chunks may belong to the stored state. `discard` is given
        // `payload` so that it also keeps them if that is the stored state after all.
        if !uploaded.is_empty() && result.as_ref().is_err_and(|error| !error.may_be_applied()) {
            self.discard(uploaded, payload).await;
        }
        result
    }

    /// Deletes the chunks of a rejected state, also after a disconnect, unless `manifest` is the
    /// stored state after all. If this fails, the chunks expire.
    async fn discard(&self, chunks: Vec<LockName>, manifest: Payload) {
        let mut ops = Vec::new();
        for name in chunks {
            ops.push(TxnOp {
                name,
                precondition: Precondition::Anything,
                mutation: Mutation::Release,
            });
        }

        // This operation changes nothing, but fails the transaction if the state refers to the
        // chunks.
        ops.push(TxnOp {
            name: self.state.clone(),
            precondition: Precondition::IsNot(manifest),
            mutation: Mutation::Nothing,
        });
        self.service.propose_all(&self.request.detached(), [Txn::new(ops)].into()).await;
    }

    /// Deletes the state. The lock must be free.
    pub(super) async fn delete(&self) -> Result<(), TerraformError> {
        let Self { service, request, lock, state, .. } = self;
        let result = service.change(request, [lock.clone(), state.clone()], |keys, changes| {
            match (view(keys, lock), view(keys, state)) {
                (KeyView::Free, KeyView::Free) => {}
                (KeyView::Free, KeyView::Held { .. }) => {
                    changes.extend(release_chunks(keys, state));
                    changes.insert(state.clone(), Mutation::Release);
                }
                // The lock is held, or else another protocol holds the lock that stores the state.
                (KeyView::Free, held) | (held, _) => return Err(held.into()),
            }
            Ok(())
        });
        result.await
    }
}

/// Whether the stored lock info has this id.
fn has_id(payload: &Payload, id: &str) -> bool {
    LockInfo::read(payload.as_bytes()).is_ok_and(|info| info.id == id)
}

/// Returns the changes that delete the chunks of the currently stored state.
fn release_chunks(keys: &KeySnapshot, state: &LockName) -> Vec<(LockName, Mutation)> {
    let KeyView::Held { payload, .. } = view(keys, state) else { return Vec::new() };
    chunks::names(state, payload).into_iter().map(|name| (name, Mutation::Release)).collect()
}

fn view<'a>(keys: &'a KeySnapshot, name: &LockName) -> &'a KeyView {
    keys.views.get(name).unwrap_or(&KeyView::Free)
}

/// Converts an unexpected lock state to an error: 423 with the holder's info if the lock is held,
/// or 409 if the caller lost its lock.
impl From<&KeyView> for TerraformError {
    fn from(view: &KeyView) -> Self {
        match view {
            KeyView::Free => Self::new(
                StatusCode::CONFLICT,
                "the lock with this ID was released or force-released, or ended with its `oarlock \
                 run`; another client may have changed the state",
            ),
            KeyView::Held { payload, .. } => Self::held(holder_info(payload.as_bytes())),
            KeyView::Other(contention) => Self::held(foreign_holder_info(contention)),
        }
    }
}
