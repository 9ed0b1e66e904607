//! Receives and compresses the states that clients upload, within a bound on their total memory.
//!
//! After its first megabyte, a state is compressed while it arrives, so an upload holds only its
//! compressed chunks. It keeps them until they are committed, which takes long on a slow link. If the
//! node has no memory for the next step of an upload, it stops reading that request. It does not reject
//! the request, because Terraform would give up after three attempts and leave its state unsaved.
//!
//! ```text
//!  less than one step  needs no more memory than any other request, and never waits
//!  shared bytes        are taken as the state arrives, so an announced length reserves nothing
//!  a slot              has room for the largest state, and replaces the upload's shared bytes
//! ```
//!
//! Uploads that each hold some of the shared bytes could wait for each other forever. An upload that
//! has to wait therefore also queues for a slot, whose holder never waits for memory again.
//!
//! Clients that send most of a state and then stall could still hold all the memory. While any
//! upload waits, such a client loses its upload after [`STALL_TIMEOUT`].
//!
//! Temporary files would need no memory, but uploads could then fill the disk of the log.

use std::mem::take;
use std::time::Duration;

use axum::http::StatusCode;
use oarlock_core::ids::Payload;
use oarlock_service::gateway::work_pool::Work;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::sleep;

use super::chunks::COMPRESSED_BYTES_MAX;
use super::compression::{Compressor, STEP_BYTES};
use super::error::TerraformError;
use crate::net::body_reader::BodyReader;

/// Enough for about 55 states of 15 MiB that compress to 5 %.
pub(super) const SHARED_BYTES: usize = 83 * 1024 * 1024;
/// Each slot stands for up to 8.5 MiB, so all uploads together hold at most 100 MiB.
pub(super) const SLOTS: usize = 2;
/// The memory of an upload besides its complete chunks: the compressor, and one step's input and
/// output.
pub(super) const WORKING_BYTES: usize = 512 * 1024;
/// An upload gets its compressor only after this many steps, or at its end. Until then, a slow client
/// holds only the memory for what it has sent.
const BUFFERED_STEPS_MAX: usize = 16;
/// Time in which a client must send one step while other uploads wait for memory. At that rate, it
/// could not even send 1 MiB within the timeout of a request body.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory that all uploads of a node share.
pub(super) struct UploadMemory {
    shared_bytes: Semaphore,
    slots: Semaphore,
    waiting_uploads: watch::Sender<usize>,
}

/// A state that was received completely.
pub(super) struct Upload<'a> {
    pub(super) chunks: Vec<Payload>,
    _reservation: Reservation<'a>,
}

/// The memory that one upload holds.
enum Reservation<'a> {
    Nothing,
    SharedBytes(SemaphorePermit<'a>),
    Slot { _permit: SemaphorePermit<'a> },
}

impl UploadMemory {
    pub(super) fn new() -> Self {
        Self {
            shared_bytes: Semaphore::new(SHARED_BYTES),
            slots: Semaphore::new(SLOTS),
            waiting_uploads: watch::Sender::new(0),
        }
    }

    /// Receives and compresses a state. After an error, a part of the body may be unread.
    pub(super) async fn receive(
        &self,
        body: &mut BodyReader,
        work: &Work<'_>,
    ) -> Result<Upload<'_>, TerraformError> {
        let mut reservation = Reservation::Nothing;
        let mut compressor: Option<Compressor> = None;
        let mut buffered_steps = Vec::new();

        let mut input = body.read(STEP_BYTES).await?;
        loop {
            let is_last = input.len() < STEP_BYTES;
            if is_last || compressor.is_some() || buffered_steps.len() == BUFFERED_STEPS_MAX {
                // A step's chunks take no more memory than the input that they replace.
                if !buffered_steps.is_empty() {
                    let buffered_bytes = buffered_steps.len() * STEP_BYTES;
                    self.grow(&mut reservation, WORKING_BYTES + buffered_bytes).await;
                }
                for step in take(&mut buffered_steps) {
                    compressor = Some(compress(work, compressor, step).await?);
                }
                if is_last {
                    break;
                }

                let chunk_bytes = compressor.as_ref().map_or(0, Compressor::chunk_bytes);
                self.grow(&mut reservation, WORKING_BYTES + chunk_bytes).await;
                compressor = Some(compress(work, compressor, input).await?);
            } else {
                buffered_steps.push(input);
                self.grow(&mut reservation, buffered_steps.len() * STEP_BYTES).await;
            }

            input = tokio::select! {
                biased;
                input = body.read(STEP_BYTES) => input?,
                () = self.stall_blocks_others() => return Err(stalled()),
            };
        }

        let step = move || compressor.unwrap_or_else(Compressor::new).finish(&input);
        let chunks = work.run_step(step).await?.ok_or_else(too_large)?;
        Ok(Upload { chunks, _reservation: reservation })
    }

    /// Waits until the reservation covers `total_bytes`.
    async fn grow<'a>(&'a self, reservation: &mut Reservation<'a>, total_bytes: usize) {
        let held_bytes = match reservation {
            Reservation::Nothing => 0,
            Reservation::SharedBytes(permit) => permit.num_permits(),
            Reservation::Slot { .. } => return,
        };
        if total_bytes <= held_bytes {
            return;
        }
        let missing_bytes = u32::try_from(total_bytes - held_bytes).unwrap_or(u32::MAX);

        let added = if let Ok(permit) = self.shared_bytes.try_acquire_many(missing_bytes) {
            permit
        } else {
            let _waiting_guard = WaitingGuard::new(&self.waiting_uploads);
            // The semaphores are never closed, so the patterns always match.
            tokio::select! {
                biased;
                Ok(permit) = self.slots.acquire() => {
                    *reservation = Reservation::Slot { _permit: permit };
                    return;
                }
                Ok(permit) = self.shared_bytes.acquire_many(missing_bytes) => permit,
            }
        };

        if let Reservation::SharedBytes(permit) = reservation {
            permit.merge(added);
        } else {
            *reservation = Reservation::SharedBytes(added);
        }
    }

    /// Completes once [`STALL_TIMEOUT`] has passed and another upload waits for memory.
    async fn stall_blocks_others(&self) {
        sleep(STALL_TIMEOUT).await;
        // Never fails: `self` owns the sender.
        let _ = self.waiting_uploads.subscribe().wait_for(|count| *count > 0).await;
    }
}

/// Compresses one step on the work pool. The first step also creates the compressor there.
async fn compress(
    work: &Work<'_>,
    compressor: Option<Compressor>,
    input: Vec<u8>,
) -> Result<Compressor, TerraformError> {
    let step = move || compressor.unwrap_or_else(Compressor::new).push(&input);
    work.run_step(step).await?.ok_or_else(too_large)
}

/// Counts an upload as waiting for memory, until it is dropped.
struct WaitingGuard<'a>(&'a watch::Sender<usize>);

impl<'a> WaitingGuard<'a> {
    fn new(waiting_uploads: &'a watch::Sender<usize>) -> Self {
        waiting_uploads.send_modify(|count| *count += 1);
        Self(waiting_uploads)
    }
}

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

fn too_large() -> TerraformError {
    let message = format!(
        "the compressed state exceeds {COMPRESSED_BYTES_MAX} bytes; store it elsewhere, and use \
         this address only as lock_address"
    );
    TerraformError::new(StatusCode::PAYLOAD_TOO_LARGE, &message)
}

/// Terraform retries after a 503, but not after a 408.
fn stalled() -> TerraformError {
    let message = "the upload of this state stalled while other uploads waited for memory; retry";
    TerraformError::new(StatusCode::SERVICE_UNAVAILABLE, message)
}
