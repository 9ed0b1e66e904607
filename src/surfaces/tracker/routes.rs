//! The paths of both protocols, and the REST calls below `/api/v1alpha1`. Answers have the fields of the real
//! server and those of its guide, which differ: clients of both find what they read.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Method;
use axum::http::header::{CACHE_CONTROL, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::Response;
use futures_util::future::BoxFuture;
use oarlock_service::Service;
use oarlock_service::replicator::Replicator;
use percent_encoding::percent_decode_str;
use serde::Serialize;

use super::document::{Document, LockRequest, page_of};
use super::error::{Code, Failed};
use super::locks::TrackerLocks;
use super::protobuf::Message;
use super::{grpc, reflection};
use crate::net::csrf;
use crate::net::http::{self, BodyLimits, HttpRequest, HttpProtocol, AuthResult, json_response};

const PREFIX: &str = "/api/v1alpha1";
const LOCKS_BY_GRPC: &str = "/tracker.lock.v1alpha1.LockService";
const REFLECTION: &str = "/grpc.reflection.v1.ServerReflection";
const OLD_REFLECTION: &str = "/grpc.reflection.v1alpha.ServerReflection";

/// Tracker's REST calls about locks at one node.
pub struct Tracker<R: Replicator> {
    service: Arc<Service<R>>,
    wall_ms: fn() -> u64,
}

/// What a path and method ask for.
#[derive(Debug, PartialEq, Eq)]
enum TrackerRoute {
    Create,
    Get(String),
    Update(String),
    Unlock(String),
    List,
}

/// A lock by itself, and its fields beside it.
#[derive(Serialize)]
struct LockAnswer<'a> {
    lock: &'a Document,
    #[serde(flatten)]
    fields: &'a Document,
}

#[derive(Serialize)]
struct Unlocked<'a> {
    message: &'static str,
    id: &'a str,
    /// A 64-bit number, which is a text in the JSON of gRPC.
    count: &'static str,
    success: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ListAnswer<'a> {
    locks: &'a [Document],
    total_count: usize,
    total: usize,
    page: usize,
    per_page: usize,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Refused<'a> {
    code: u8,
    message: &'a str,
    details: [u8; 0],
    error: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    existing_lock: Option<&'a Document>,
}

impl<R: Replicator> Tracker<R> {
    /// `wall_ms` is the wall clock in milliseconds since 1970, which locks show as their date.
    pub fn new(service: Arc<Service<R>>, wall_ms: fn() -> u64) -> Self {
        Self { service, wall_ms }
    }

    async fn respond(&self, request: AuthResult, http: HttpRequest) -> Result<Response, Failed> {
        let (parts, body) = http.into_parts();
        let asked = asked(&parts.method, parts.uri.path())?;
        let request = request?;
        if matches!(asked, TrackerRoute::Unlock(_)) && !csrf::allows_side_effects(&parts.headers) {
            let why = "a link or a page of another site can have caused this request in a browser";
            return Err(Failed::new(Code::PERMISSION_DENIED, why));
        }
        let locks =
            TrackerLocks { service: &self.service, request: &request, wall_ms: (self.wall_ms)() };
        let wanted = async {
            let body = http::read(body, BodyLimits::SMALL).await?;
            LockRequest::read(&body).map_err(|why| Failed::new(Code::INVALID_ARGUMENT, why))
        };
        Ok(match asked {
            TrackerRoute::Create => lock(&locks.create(wanted.await?).await?),
            TrackerRoute::Update(id) => lock(&locks.update(&id, &wanted.await?).await?),
            TrackerRoute::Get(id) => lock(&locks.get(&id).await?),
            TrackerRoute::Unlock(id) => {
                locks.unlock(&id).await?;
                let message = "lock deleted";
                let count = "1";
                let success = true;
                json_response(&Unlocked { message, id: &id, count, success })
            }
            TrackerRoute::List => {
                let (page, per_page) = pages(parts.uri.query().unwrap_or_default())?;
                list(&locks.list().await?, page, per_page)
            }
        })
    }

    /// Answers a call by gRPC.
    async fn call(&self, request: AuthResult, method: &str, body: Body) -> Result<Message, Failed> {
        let request = request?;
        let locks =
            TrackerLocks { service: &self.service, request: &request, wall_ms: (self.wall_ms)() };
        grpc::call(&locks, method, &http::read(body, BodyLimits::SMALL).await?).await
    }
}

impl<R: Replicator> HttpProtocol for Tracker<R> {
    fn prefixes(&self) -> &'static [&'static str] {
        &[PREFIX, LOCKS_BY_GRPC, REFLECTION, OLD_REFLECTION]
    }

    fn needs_http2(&self) -> bool {
        true
    }

    fn handle(&self, request: AuthResult, http: HttpRequest) -> BoxFuture<'_, Response> {
        Box::pin(async {
            let path = http.uri().path();
            if let Some(method) = path.strip_prefix(LOCKS_BY_GRPC) {
                let method = method.trim_start_matches('/').to_owned();
                return grpc::answered(self.call(request, &method, http.into_body()).await);
            }
            if !path.starts_with(PREFIX) {
                return reflection::answer(http.into_body());
            }
            let mut answer =
                self.respond(request, http).await.unwrap_or_else(|failed| refused(&failed));
            // A GET unlocks, and no list stays true.
            answer.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
            answer
        })
    }
}

fn asked(method: &Method, path: &str) -> Result<TrackerRoute, Failed> {
    let path = path.strip_prefix(PREFIX).unwrap_or_default().trim_matches('/');
    let segments: Vec<&str> = path.split('/').collect();
    let decoded = |id: &str| percent_decode_str(id).decode_utf8_lossy().into_owned();
    let (asked, wanted) = match segments.as_slice() {
        ["lock"] => (TrackerRoute::Create, Method::POST),
        ["lock", id] if method == Method::PUT => (TrackerRoute::Update(decoded(id)), Method::PUT),
        ["locks", "list"] => (TrackerRoute::List, Method::GET),
        ["lock" | "locks", id] => (TrackerRoute::Get(decoded(id)), Method::GET),
        ["unlock", id] => (TrackerRoute::Unlock(decoded(id)), Method::GET),
        _ => return Err(Failed::new(Code::NOT_FOUND, "Not Found")),
    };
    if *method == wanted {
        Ok(asked)
    } else {
        Err(Failed::new(Code::UNIMPLEMENTED, "Method Not Allowed"))
    }
}

/// The number of the page, from 1 on, and how many locks a page has.
fn pages(query: &str) -> Result<(usize, Option<usize>), Failed> {
    let mut page = 1;
    let mut per_page = None;
    for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
        let number = || {
            value.parse::<usize>().map_err(|_| {
                Failed::new(Code::INVALID_ARGUMENT, format!("{name} has to be a whole number"))
            })
        };
        match name {
            "page" => page = number()?.max(1),
            "perPage" | "per_page" => per_page = Some(number()?),
            _ => {}
        }
    }
    Ok((page, per_page))
}

fn lock(document: &Document) -> Response {
    json_response(&LockAnswer { lock: document, fields: document })
}

fn list(documents: &[Document], page: usize, per_page: Option<usize>) -> Response {
    let total = documents.len();
    let (locks, per_page) = page_of(documents, page, per_page);
    json_response(&ListAnswer { locks, total_count: total, total, page, per_page })
}

fn refused(failed: &Failed) -> Response {
    let message = failed.message.as_str();
    let existing_lock = failed.existing.as_deref();
    let body = Refused { code: failed.code.0, message, details: [], error: message, existing_lock };
    let mut answer = json_response(&body);
    *answer.status_mut() = failed.code.1;
    let headers = answer.headers_mut();
    match failed.code {
        Code::UNAUTHENTICATED => {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        Code::UNAVAILABLE | Code::RESOURCE_EXHAUSTED => {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        _ => {}
    }
    match failed.unread {
        Some(unread) => unread.close_if_needed(answer),
        None => answer,
    }
}
