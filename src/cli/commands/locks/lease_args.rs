//! The flags that `acquire` and `hand-over` share to describe the new lease.

use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{TtlMs, TtlScope};
use oarlock_core::limits;

use crate::cli::CliError;
use crate::cli::cluster::lock_request::LockRequest;
use crate::cli::flags::duration::{self, ms};
use crate::cli::flags::holder::HolderArgs;
use crate::cli::flags::parsers::key_value;
use crate::cli::output::time_format::compact;

/// The default TTL of a lease without a named holder.
const TTL: Duration = Duration::from_secs(30);

/// The lifetime and metadata of a lease.
#[derive(Debug, Args)]
pub(super) struct LeaseArgs {
    #[command(flatten)]
    pub(super) holder: HolderArgs,
    /// Time until the lock expires unless it is renewed [default: 30s; with --as, the current TTL
    /// of the holder, or 15m]
    #[arg(long, value_name = "TIME", value_parser = duration::parse, conflicts_with_all = ["forever", "session"])]
    ttl: Option<Duration>,
    /// Hold the lock without a TTL, until it is released or force-released
    #[arg(long, conflicts_with = "session")]
    forever: bool,
    /// Attach the lock to this session instead of giving it a TTL. The session is renewed while the
    /// command waits
    #[arg(long, value_name = "ID", conflicts_with = "as")]
    pub(super) session: Option<String>,
    /// Request ID that makes retries safe: a retry with the same UUID does not create a second
    /// lease. Also pass --owner, because the default owner contains the process ID
    #[arg(long, value_name = "UUID")]
    request_id: Option<String>,
    /// Metadata shown to other clients, such as a link to the job. Can be repeated
    #[arg(long = "metadata", value_name = "KEY=VALUE", value_parser = key_value)]
    pub(super) metadata: Vec<(String, String)>,
}

impl LeaseArgs {
    /// Returns the holder name. `--session` overrides a name that is inherited from the
    /// environment.
    pub(super) fn holder(&self) -> Result<Option<String>, CliError> {
        if self.session.is_some() { Ok(None) } else { self.holder.name() }
    }

    /// Returns a request with the lifetime, metadata and request id that the flags select.
    /// `is_persistent` means that a named holder keeps the leases.
    pub(super) fn to_request(&self, is_persistent: bool) -> Result<LockRequest, CliError> {
        let ttl_ms = self.ttl_ms(is_persistent)?;

        // A script that only inherits the name must not change the TTL of the holder's other locks.
        let is_ttl_for_lock_only =
            is_persistent && self.holder.explicit_name.is_none() && ttl_ms != TtlMs::Absent;
        Ok(LockRequest {
            ttl_ms,
            ttl_scope: is_ttl_for_lock_only.then_some(TtlScope::Lock),
            session_id: self.session.clone(),
            request_id: self.request_id.clone(),
            metadata: self.metadata.iter().cloned().collect(),
            ..LockRequest::default()
        })
    }

    fn ttl_ms(&self, is_persistent: bool) -> Result<TtlMs, CliError> {
        if self.forever {
            return Ok(TtlMs::Forever);
        }

        // A lease in a session lives for as long as the session does.
        if self.session.is_some() {
            return Ok(TtlMs::Absent);
        }

        if !is_persistent {
            return checked_ttl(self.ttl.unwrap_or(TTL), limits::TTL_MS_MAX);
        }
        match self.ttl {
            Some(ttl) => checked_ttl(ttl, limits::MAX_HOLD_MS_MAX),
            // The default depends on the holder, so it is left to the server.
            None => Ok(TtlMs::Absent),
        }
    }
}

/// Validates `--ttl`, whose upper bound depends on `--as`.
fn checked_ttl(ttl: Duration, max_ms: u64) -> Result<TtlMs, CliError> {
    let ttl_ms = ms(ttl);
    if (limits::TTL_MS_MIN..=max_ms).contains(&ttl_ms) {
        return Ok(TtlMs::Ms(ttl_ms));
    }

    Err(CliError::usage(format!(
        "--ttl must be between {} and {} ({} with --as), not {}",
        compact(limits::TTL_MS_MIN),
        compact(limits::TTL_MS_MAX),
        compact(limits::MAX_HOLD_MS_MAX),
        compact(ttl_ms)
    )))
}
