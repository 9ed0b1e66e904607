//! Maps the paths and methods of the backend to lock and state operations.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ALLOW, HeaderValue};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use oarlock_core::ids::{HolderName, LockName, Owner, ValidationError};
use oarlock_core::query::KeyView;
use oarlock_service::Service;
use oarlock_service::gateway::work_pool::Work;
use oarlock_service::identity::accounts::Resource;
use percent_encoding::percent_decode_str;

use super::compression::STATE_BYTES_MAX;
use super::content_coding::ContentCoding;
use super::download::StateReader;
use super::error::TerraformError;
use super::late_write::LateWrite;
use super::lock_info::LockInfo;
use super::states::{Backend, Replaces, Transfers};
use super::upload::Upload;
use crate::net::body_reader::BodyReader;
use crate::net::http::{
    self, AuthResult, BodyLimits, HttpProtocol, HttpRequest, TEXT, typed_response,
};
use crate::net::names;
use crate::net::owner::default_owner;
use crate::net::protocol::Peer;

/// Prefix for both locks and states.
const STATES: &str = "/terraform";
/// Prefix for locks only, for proxies that reject the `LOCK` and `UNLOCK` methods.
const LOCKS: &str = "/terraform-lock";
/// Prefix for unlocking with POST or PUT, for proxies that drop the body of a DELETE.
const UNLOCKS: &str = "/terraform-unlock";
const STATE_LIMITS: BodyLimits = BodyLimits {
    bytes_max: STATE_BYTES_MAX,
    drained_bytes_max: 32 * 1024 * 1024,
    timeout: Duration::from_secs(30),
};

/// The HTTP handler for Terraform's `http` backend, through which Terraform locks, reads and writes
/// its state.
pub struct Terraform {
    pub(super) service: Arc<Service>,
    transfers: Transfers,
}

/// The operation that Terraform's `http` backend requests on a state file or its lock, as selected
/// by the HTTP method and path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StateAction {
    Lock,
    Unlock,
    Read,
    Write,
    Delete,
}

impl Terraform {
    pub fn new(service: Arc<Service>) -> Self {
        Self { service, transfers: Transfers::new() }
    }

    /// Runs the operation of Terraform's HTTP backend that the path and the method select. An
    /// invalid path or method is reported even if the authentication has failed.
    async fn respond(
        &self,
        auth: AuthResult,
        http: HttpRequest,
    ) -> Result<Response, TerraformError> {
        let (parts, body) = http.into_parts();
        let (prefix, name) = split_path(parts.uri.path());
        if name.is_empty() {
            let message = format!("the address must end in {prefix}/NAME");
            return Err(TerraformError::new(StatusCode::NOT_FOUND, &message));
        }
        let Some(action) = action_of(prefix, parts.method.as_str()) else {
            return Err(method_not_allowed(prefix));
        };

        // Terraform's lock and its state are stored under two separate lock names.
        let lock = lock_name("terraform/", name)?;
        let state = lock_name("terraform-state/", name)?;

        let request = auth?;
        let Self { service, transfers } = self;
        let backend = Backend { service, transfers, request: &request, lock, state };

        match action {
            StateAction::Lock => {
                let holder = holder_name(&parts.uri)?.map(|name| request.caller.holder(name));
                let lock_info = http::read(body, BodyLimits::SMALL).await?;
                backend.lock(&lock_info, holder.as_ref()).await?;
            }
            StateAction::Unlock => unlock(&backend, body).await?,
            StateAction::Read => {
                return read(&backend, ContentCoding::preferred_by(&parts.headers)).await;
            }
            StateAction::Write => {
                // Like an unlock, a write under a lock continues running work, which even an
                // expired JWT may do. Such a JWT gets no context if its lock is free, and
                // `KeyView::Free` converts to the error that the lock was lost.
                let context = match lock_id(&parts.uri) {
                    Some(id) => backend.upkeep_context(&id).await?.ok_or(&KeyView::Free)?,
                    None => request.clone(),
                };
                let address = parts.extensions.get::<Peer>().map(|peer| peer.address);
                let writer = default_owner(&request.caller, "terraform client", address);
                write(&backend.with_request(&context), &parts.uri, &writer, body).await?;
            }
            StateAction::Delete => backend.delete().await?,
        }
        Ok(typed_response(StatusCode::OK, TEXT, ""))
    }
}

impl HttpProtocol for Terraform {
    fn prefixes(&self) -> &'static [&'static str] {
        &[STATES, LOCKS, UNLOCKS]
    }

    /// Terraform writes its state after it has changed the infrastructure, so the write of a lock's
    /// holder is as urgent as the unlock.
    fn is_upkeep(&self, http: &HttpRequest) -> bool {
        match action_of(split_path(http.uri().path()).0, http.method().as_str()) {
            Some(StateAction::Unlock) => true,
            Some(StateAction::Write) => lock_id(http.uri()).is_some(),
            Some(StateAction::Lock | StateAction::Read | StateAction::Delete) | None => false,
        }
    }

    fn handle(&self, auth: AuthResult, http: HttpRequest) -> BoxFuture<'_, Response> {
        Box::pin(async {
            let response = self.respond(auth, http).await;
            response.unwrap_or_else(|TerraformError(response)| *response)
        })
    }
}

/// Splits a path into its prefix and the name of the state.
fn split_path(path: &str) -> (&'static str, &str) {
    // `STATES` comes last, because the other prefixes start with it.
    for prefix in [LOCKS, UNLOCKS, STATES] {
        if let Some(name) = path.strip_prefix(prefix) {
            return (prefix, name.trim_matches('/'));
        }
    }
    (STATES, "")
}

fn action_of(prefix: &str, method: &str) -> Option<StateAction> {
    Some(match (prefix, method) {
        (STATES | LOCKS, "LOCK") | (LOCKS, "POST" | "PUT") => StateAction::Lock,
        (_, "UNLOCK") | (LOCKS, "DELETE") | (UNLOCKS, "POST" | "PUT") => StateAction::Unlock,
        (STATES, "GET" | "HEAD") => StateAction::Read,
        (STATES, "POST" | "PUT") => StateAction::Write,
        (STATES, "DELETE") => StateAction::Delete,
        _ => return None,
    })
}

fn method_not_allowed(prefix: &str) -> TerraformError {
    let allowed = match prefix {
        LOCKS => "POST, PUT, DELETE, LOCK, UNLOCK",
        UNLOCKS => "POST, PUT, UNLOCK",
        _ => "GET, HEAD, POST, PUT, DELETE, LOCK, UNLOCK",
    };
    let message = format!("method not allowed; this path supports {allowed}");
    let mut failure = TerraformError::new(StatusCode::METHOD_NOT_ALLOWED, &message);
    failure.0.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    failure
}

fn lock_name(prefix: &str, name: &str) -> Result<LockName, ValidationError> {
    names::from_key(prefix, &percent_decode_str(name).collect::<Vec<u8>>())
}

async fn unlock(backend: &Backend<'_>, body: Body) -> Result<(), TerraformError> {
    let body = http::read(body, BodyLimits::SMALL).await?;
    // `terraform force-unlock` sends an empty body.
    if body.trim_ascii().is_empty() {
        backend.request.caller.count_request()?;
        return backend.unlock(None).await;
    }

    let id = LockInfo::read(&body)?.id;
    // An expired JWT gets no context if the lock is free, but then there is nothing to release.
    let Some(context) = backend.upkeep_context(&id).await? else { return Ok(()) };
    // The request names its lock by id, so it continues after a disconnect.
    backend.with_request(&context.detached()).unlock(Some(&id)).await
}

async fn read(backend: &Backend<'_>, coding: ContentCoding) -> Result<Response, TerraformError> {
    let Backend { service, request, .. } = backend;
    request.caller.check_cpu()?;

    // Before Terraform saves its first state, it checks again that none exists. An expired JWT may
    // learn that, but never gets a state, which can contain secrets.
    let context = backend.read_context().await?;
    let respond = |version| async {
        request.caller.require_current()?;
        StateReader::new(service, &context, version).into_response(coding).await
    };
    let response = backend.with_request(&context).read(respond).await?;
    Ok(response.unwrap_or_else(|| StatusCode::NO_CONTENT.into_response()))
}

/// Compresses and stores the state in `body`, if the caller may write it.
async fn write(
    backend: &Backend<'_>,
    uri: &Uri,
    writer: &Owner,
    body: Body,
) -> Result<(), TerraformError> {
    let id = lock_id(uri);
    let mut body = BodyReader::new(body, STATE_LIMITS);
    let (upload, work) = match receive(backend, id.as_deref(), writer, &mut body).await {
        Ok(received) => received,
        Err(error) => {
            // A client that has stalled needs the first error, which Terraform retries.
            let discarded = body.discard_rest().await;
            if error.0.status() != StatusCode::SERVICE_UNAVAILABLE {
                discarded?;
            }
            return Err(error);
        }
    };

    let compressed = &upload.chunks;
    let result = backend.write(id.as_deref(), compressed, writer, Replaces::Any).await;
    match (&id, result) {
        (Some(lock_id), Err(first_error)) if backend.request.is_cancelled() => {
            let late_write = LateWrite { lock_id, compressed, writer };
            late_write.store(backend, &work, first_error).await
        }
        (_, result) => result,
    }
}

/// Receives a state, if the caller may write it. Also returns the request's access to the work pool.
async fn receive<'a>(
    backend: &Backend<'a>,
    id: Option<&str>,
    writer: &Owner,
    body: &mut BodyReader,
) -> Result<(Upload<'a>, Work<'a>), TerraformError> {
    let caller = &backend.request.caller;

    // Check the lock first, so that a write that would be rejected takes neither memory nor CPU time.
    // The commit checks it again.
    if let Err(error) = backend.check_write(id, writer).await {
        // A write with a lock id was counted like a renewal, without a charge to the rate quota.
        // Record it in the usage, still without a charge, so that a retry loop is visible.
        if id.is_some()
            && let Some(account) = caller.account()
        {
            let quota = None;
            account.spend(Resource::Requests, 1, quota);
        }
        return Err(error);
    }

    // The lock's holder has already changed the infrastructure, and must be able to record that.
    // Only a write without a lock is therefore rejected at the CPU quota.
    let pool = &backend.service.work;
    let connection_id = None;
    let work = match id {
        Some(_) => pool.start_over_quota(caller, connection_id),
        None => pool.start(caller, connection_id)?,
    };
    let upload = backend.transfers.upload_memory.receive(body, &work).await?;
    Ok((upload, work))
}

/// Returns the writer's lock id from the `ID` query parameter.
fn lock_id(uri: &Uri) -> Option<String> {
    let id = percent_decode_str(parameter(uri, "ID")?).decode_utf8_lossy();
    Some(id.into_owned()).filter(|id| !id.is_empty())
}

/// Returns the named holder from the `as` query parameter, in which `+` encodes a space.
fn holder_name(uri: &Uri) -> Result<Option<HolderName>, TerraformError> {
    let Some(encoded) = parameter(uri, "as").map(|text| text.replace('+', " ")) else {
        return Ok(None);
    };
    let name = HolderName::new(&percent_decode_str(&encoded).decode_utf8_lossy());
    name.map(Some).map_err(|error| {
        TerraformError::with_visible_reason(&format!("`?as=` in the address: {error}"))
    })
}

/// Returns the value of a query parameter without decoding it.
fn parameter<'a>(uri: &'a Uri, key: &str) -> Option<&'a str> {
    let mut pairs = uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
    pairs.find(|(name, _)| *name == key).map(|(_, value)| value)
}
