//! Stores the state of a Terraform process that has died since it sent it.
//!
//! Other writes stop when their client disconnects. But Terraform writes its state after it has
//! changed the infrastructure, so the node may have the only record of those changes. A complete
//! write under a lock that is still held is therefore stored.
//!
//! Terraform may instead have given up on this request, repeated it at another node, and written
//! again. A late write therefore never replaces a newer state. A connected client may do that, as
//! `terraform state push -force` does.

use std::sync::Arc;

use axum::http::StatusCode;
use oarlock_core::ids::{Owner, Payload};
use oarlock_service::gateway::work_pool::Work;

use super::download::{ReadError, StateReader};
use super::error::TerraformError;
use super::serial::SerialSearch;
use super::states::{Backend, Replaces};
use super::versions::Version;

/// Another late write can replace the stored state between the comparison and the commit.
const ATTEMPTS_MAX: usize = 3;

/// A state that Terraform has sent under the lock with the id `lock_id`.
pub(super) struct LateWrite<'a> {
    pub(super) lock_id: &'a str,
    pub(super) compressed: &'a [Payload],
    pub(super) writer: &'a Owner,
}

impl LateWrite<'_> {
    /// Stores the state of a client that has disconnected, unless the lock has ended or the stored
    /// state is newer. Terraform may have repeated the request elsewhere, and written again since.
    /// `first_error` is the error of the attempt that the disconnect has stopped.
    pub(super) async fn store(
        &self,
        backend: &Backend<'_>,
        work: &Work<'_>,
        first_error: TerraformError,
    ) -> Result<(), TerraformError> {
        // The disconnect has cancelled the original request.
        let request = backend.request.detached();
        let backend = backend.with_request(&request);

        // Another write may replace the state after the comparison, or the leader may fail. Any error
        // is safe to retry, because each attempt compares again and checks the lock.
        let mut error = first_error;
        for _ in 0..ATTEMPTS_MAX {
            let replaces = match self.compare(&backend, work).await {
                Ok(replaces) => replaces,
                Err(rejection) => return Err(rejection.after(error)),
            };
            match backend.write(Some(self.lock_id), self.compressed, self.writer, replaces).await {
                Ok(()) => return Ok(()),
                Err(next_error) => error = next_error.after(error),
            }
        }
        Err(error)
    }

    /// Returns the stored version that this state may replace. Fails if that version is newer.
    async fn compare(
        &self,
        backend: &Backend<'_>,
        work: &Work<'_>,
    ) -> Result<Replaces, TerraformError> {
        let serial = serial_of(backend, work, Version::from_chunks(self.compressed)).await?;

        // Each version of a state has its own fencing token. The tokens are read before the stored
        // serial, so that the commit fails if the state changes afterwards.
        let (lock_token, state_token) = backend.tokens().await?;
        let is_stored_newer = match (stored_serial(backend, work).await?, serial) {
            (Some(stored), Some(own)) if stored != own => stored > own,
            // The serials do not tell, but fencing tokens increase. A state that was stored before the
            // lock was acquired is certainly older; any other counts as newer.
            _ => state_token > lock_token,
        };
        if is_stored_newer {
            let message = "the client has disconnected, and the stored state is newer";
            return Err(TerraformError::new(StatusCode::CONFLICT, message));
        }
        Ok(Replaces::Version(state_token))
    }
}

async fn stored_serial(
    backend: &Backend<'_>,
    work: &Work<'_>,
) -> Result<Option<u64>, TerraformError> {
    Ok(backend.read(|version| serial_of(backend, work, version)).await?.flatten())
}

/// Returns `None` for a state without a serial. The backend stores any content.
async fn serial_of(
    backend: &Backend<'_>,
    work: &Work<'_>,
    version: Arc<Version>,
) -> Result<Option<u64>, ReadError> {
    let mut reader = StateReader::new(backend.service, backend.request, version);
    let mut search = SerialSearch::default();
    loop {
        let piece;
        (piece, reader) = match reader.next().await {
            Ok(Some(next)) => next,
            Ok(None) | Err(ReadError::NotAState) => return Ok(None),
            Err(error) => return Err(error),
        };

        let serial;
        (serial, search) = work.run_step(move || (search.scan(&piece), search)).await?;
        if serial.is_some() {
            return Ok(serial);
        }
    }
}
