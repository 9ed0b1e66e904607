//! Paths and methods of the backend.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ALLOW, HeaderValue};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use oarlock_core::ids::{HolderName, Invalid, LockName, Owner};
use oarlock_service::Service;
use oarlock_service::replicator::Replicator;
use percent_encoding::percent_decode_str;

use super::error::Failed;
use super::lock_info::Info;
use super::compression::{self, STATE_BYTES_MAX};
use super::chunks::PACKED_BYTES_MAX;
use super::states::Backend;
use crate::net::http::{
    self, BodyLimits, HttpRequest, HttpProtocol, AuthResult, JSON, TEXT, typed_response,
};
use crate::net::names;
use crate::net::owner::unnamed;
use crate::net::protocol::Peer;

/// Locks and states.
const STATES: &str = "/terraform";
/// Locks alone, for networks that let only usual methods pass.
const LOCKS: &str = "/terraform-lock";
/// The other half, for networks that drop the body of DELETE.
const UNLOCKS: &str = "/terraform-unlock";
const STATE_LIMITS: BodyLimits = BodyLimits {
    bytes_max: STATE_BYTES_MAX,
    drained_bytes_max: 32 * 1024 * 1024,
    timeout: Duration::from_secs(30),
};

/// The `http` backend at one node.
pub struct Terraform<R: Replicator>(pub(super) Arc<Service<R>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StateAction {
    Lock,
    Unlock,
    Read,
    Write,
    Delete,
}

impl<R: Replicator> Terraform<R> {
    pub fn new(service: Arc<Service<R>>) -> Self {
        Self(service)
    }

    async fn respond(&self, request: AuthResult, http: HttpRequest) -> Result<Response, Failed> {
        let (parts, body) = http.into_parts();
        let path = parts.uri.path();
        let below = |prefix| Some((prefix, path.strip_prefix(prefix)?));
        let found = below(LOCKS).or_else(|| below(UNLOCKS)).or_else(|| below(STATES));
        let (prefix, name) = found.unwrap_or((STATES, ""));
        let name = name.trim_matches('/');
        if name.is_empty() {
            let why = format!("the address ends in {prefix}/NAME");
            return Err(Failed::new(StatusCode::NOT_FOUND, &why));
        }
        let kind = kind(prefix, parts.method.as_str()).ok_or_else(|| no_method(prefix))?;
        let lock = named("terraform/", name)?;
        let state = named("terraform-state/", name)?;
        // Only a lock is of no use without its client: a late unlock or state names the lock that it is for.
        let request = if kind == StateAction::Lock { request? } else { request?.detached() };
        let backend = Backend { service: &self.0, request: &request, lock, state };
        match kind {
            StateAction::Lock => {
                let holder = holder_name(&parts.uri)?.map(|name| request.caller.holder(name));
                backend.lock(&http::read(body, BodyLimits::SMALL).await?, holder.as_ref()).await?;
            }
            StateAction::Unlock => unlock(&backend, body).await?,
            StateAction::Read => return read(&backend).await,
            StateAction::Write => {
                let address = parts.extensions.get::<Peer>().map(|peer| peer.address);
                let writer = unnamed(&request.caller, "terraform client", address);
                write(&backend, &parts.uri, &writer, body).await?;
            }
            StateAction::Delete => backend.delete().await?,
        }
        Ok(typed_response(StatusCode::OK, TEXT, ""))
    }
}

impl<R: Replicator> HttpProtocol for Terraform<R> {
    fn prefixes(&self) -> &'static [&'static str] {
        &[STATES, LOCKS, UNLOCKS]
    }

    fn handle(&self, request: AuthResult, http: HttpRequest) -> BoxFuture<'_, Response> {
        Box::pin(async {
            let answer = self.respond(request, http).await;
            answer.unwrap_or_else(|Failed(answer)| *answer)
        })
    }
}

fn kind(prefix: &str, method: &str) -> Option<StateAction> {
    Some(match (prefix, method) {
        (STATES | LOCKS, "LOCK") | (LOCKS, "POST" | "PUT") => StateAction::Lock,
        (_, "UNLOCK") | (LOCKS, "DELETE") | (UNLOCKS, "POST" | "PUT") => StateAction::Unlock,
        (STATES, "GET" | "HEAD") => StateAction::Read,
        (STATES, "POST" | "PUT") => StateAction::Write,
        (STATES, "DELETE") => StateAction::Delete,
        _ => return None,
    })
}

fn no_method(prefix: &str) -> Failed {
    let allowed = match prefix {
        LOCKS => "POST, PUT, DELETE, LOCK, UNLOCK",
        UNLOCKS => "POST, PUT, UNLOCK",
        _ => "GET, HEAD, POST, PUT, DELETE, LOCK, UNLOCK",
    };
    let why = format!("this path supports {allowed}");
    let mut failed = Failed::new(StatusCode::METHOD_NOT_ALLOWED, &why);
    failed.0.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    failed
}

fn named(prefix: &str, name: &str) -> Result<LockName, Invalid> {
    names::from_key(prefix, &percent_decode_str(name).collect::<Vec<u8>>())
}

async fn unlock<R: Replicator>(backend: &Backend<'_, R>, body: Body) -> Result<(), Failed> {
    let body = http::read(body, BodyLimits::SMALL).await?;
    // `terraform force-unlock` sends nothing.
    if body.trim_ascii().is_empty() {
        return backend.unlock(None).await;
    }
    backend.unlock(Some(&Info::read(&body)?.id)).await
}

async fn read<R: Replicator>(backend: &Backend<'_, R>) -> Result<Response, Failed> {
    let Some(packed) = backend.read().await? else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    let state = compression::unpack(packed).await.ok_or_else(|| {
        let why = "a client of another protocol wrote this; it is no state";
        Failed::new(StatusCode::INTERNAL_SERVER_ERROR, why)
    })?;
    Ok(typed_response(StatusCode::OK, JSON, state))
}

async fn write<R: Replicator>(
    backend: &Backend<'_, R>,
    uri: &Uri,
    writer: &Owner,
    body: Body,
) -> Result<(), Failed> {
    let state = http::read(body, STATE_LIMITS).await?;
    let packed = compression::pack(state).await.ok_or_else(|| {
        let why = format!(
            "the state has more than {PACKED_BYTES_MAX} bytes when it is compressed; keep it elsewhere, and use \
             this address as lock_address alone"
        );
        Failed::new(StatusCode::PAYLOAD_TOO_LARGE, &why)
    })?;
    backend.write(lock_id(uri).as_deref(), &packed, writer).await
}

/// The id of the lock that the writer has, from the query.
fn lock_id(uri: &Uri) -> Option<String> {
    let id = percent_decode_str(parameter(uri, "ID")?).decode_utf8_lossy();
    Some(id.into_owned()).filter(|id| !id.is_empty())
}

/// The name of the holder whose run the lock belongs to, from the query. `+` is a space there.
fn holder_name(uri: &Uri) -> Result<Option<HolderName>, Failed> {
    let Some(encoded) = parameter(uri, "as").map(|text| text.replace('+', " ")) else {
        return Ok(None);
    };
    let name = HolderName::new(&percent_decode_str(&encoded).decode_utf8_lossy());
    name.map(Some).map_err(|why| Failed::explained(&format!("`?as=` in the address: {why}")))
}

/// The value of a parameter in the query, as it was sent.
fn parameter<'a>(uri: &'a Uri, key: &str) -> Option<&'a str> {
    let mut pairs = uri.query()?.split('&').filter_map(|pair| pair.split_once('='));
    pairs.find(|(name, _)| *name == key).map(|(_, value)| value)
}
