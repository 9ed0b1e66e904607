//! Requests for locks, leases, sessions and cluster status.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;

use crate::acquire::cleanup::PendingAcquire;
use crate::acquire::cluster_wait::{GRACE_MS, Queued};
use crate::acquire::local_wait::AcquireCall;
use crate::acquire::route::{Route, to_multi_lock};
use crate::acquire::self_conflict::note_self_conflict;
use crate::acquire::validation::check_acquire;
use crate::client::{Client, IdSource, PATH, QUERY, parameter, request_id};
use crate::error::{AcquireError, ClientError, response_error};
use crate::lease_deadline::{Trust, since_boot};
use crate::request::retry::{HttpCall, RetryPolicy, encode, read};
use crate::wire::{
    AcquireRequest, Cluster, DryRun, EditLeaseRequest, ForceReleased, InspectedLock, Leader,
    LeaderRequest, Lease, Level, ListedLocks, Lock, Locks, Overview, Problem, Released, Session,
    SessionClosed, SessionRequest, Stoppages, Wanted, WithTerms,
};

/// A node's response to a lease renewal: the extended lease, and any competing request for the
/// lock.
#[derive(Debug, Deserialize)]
pub(crate) struct RenewResponse {
    #[serde(flatten)]
    pub(crate) lease: Lease,
    #[serde(flatten)]
    pub(crate) wanted: Option<Wanted>,
}

impl Client {
    /// Acquires a lock, waiting for up to the request's `wait_ms`. Returns the lease and its local
    /// deadline.
    ///
    /// A request id is generated if there is none, so that retries cannot acquire twice. A request
    /// with a caller-supplied id may be a retry, so its time in the queue does not count towards
    /// the deadline: renew the lease before you rely on it.
    ///
    /// Specify the full wait in the first request. It costs nothing extra for a free lock, and
    /// saves a request for a held one.
    ///
    /// With a generated id, dropping this future leaves the queue and releases any grant in a
    /// background task. The same happens after [`ClientError::Unknown`].
    pub async fn acquire(
        &self,
        name: &str,
        request: AcquireRequest,
    ) -> Result<(Lease, Trust), ClientError> {
        self.acquire_observed(name, request, |_| {}).await
    }

    /// Like [`Client::acquire`], but calls `on_queued` with each new queue position. A wait of less
    /// than 200 ms may report none. `grace_ms` defaults to 20 s, so that the queue position
    /// survives a hung node.
    pub async fn acquire_observed(
        &self,
        name: &str,
        mut request: AcquireRequest,
        mut on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Lease, Trust), ClientError> {
        let id_source = IdSource::of(&mut request.request_id);
        request.grace_ms.get_or_insert(GRACE_MS);
        let mut pending =
            PendingAcquire::new(self, id_source, Route::Shortest, || to_multi_lock(name, &request));
        let on_queued = |queued: Queued| {
            pending.note(&queued);
            on_queued(queued);
        };
        let reply = self.acquire_one(name, &request, id_source, on_queued).await;
        let granted = reply.inspect_err(|failed| pending.failed(failed))?;
        pending.end();
        Ok(granted)
    }

    /// Sends a request that has a request id.
    pub(crate) async fn acquire_one(
        &self,
        name: &str,
        request: &AcquireRequest,
        id_source: IdSource,
        mut on_queued: impl FnMut(Queued) + Send,
    ) -> Result<(Lease, Trust), AcquireError> {
        check_acquire(name, request).map_err(ClientError::invalid)?;
        let wait = Duration::from_millis(request.wait_ms.unwrap_or(0));
        let path = lock_path(name);
        let key = self.lock_key([name]);
        let call = AcquireCall { path: &path, body: encode(request)?, wait, id_source, key };
        let ((status, body), sent_at) = self.send_acquire(call, &mut on_queued).await?;
        let lease: Lease = read(status, &body)
            .map_err(|error| AcquireError::new(note_self_conflict(error), &body))?;
        self.observe_ttl(lease.ttl_ms);
        if !wait.is_zero() {
            self.nodes.last_wait_ms.store(lease.waited_ms, Relaxed);
        }
        let trust = id_source.trust(sent_at, &lease);
        Ok((lease, trust))
    }

    /// Reports whether a request would be granted now, and what blocks it, without acquiring
    /// anything.
    pub async fn dry_run(
        &self,
        name: &str,
        request: WithTerms<AcquireRequest>,
    ) -> Result<DryRun, ClientError> {
        let path = format!("{}?dry_run=true", lock_path(name));
        self.send(Method::POST, &path, encode(&request)?, RetryPolicy::Hedged).await
    }

    /// Renews a lease, and returns it with its new local deadline.
    pub async fn renew(&self, lease_id: &str) -> Result<(Lease, Trust), ClientError> {
        let (renewed, trust) = self.renew_wanted(lease_id).await?;
        Ok((renewed.lease, trust))
    }

    /// Renews a lease. The response also reports a competing request.
    pub(crate) async fn renew_wanted(
        &self,
        lease_id: &str,
    ) -> Result<(RenewResponse, Trust), ClientError> {
        let sent_at = since_boot();
        let path = format!("/v1/leases/{}/renew", utf8_percent_encode(lease_id, QUERY));
        let renewed: RenewResponse = self.keep_alive(&path).await?;
        self.observe_ttl(renewed.lease.ttl_ms);
        let trust = Trust::of_retry(sent_at, &renewed.lease);
        Ok((renewed, trust))
    }

    /// Changes the end or the reason of a lock or a freeze, without a gap and with the same token.
    pub async fn edit_lease(
        &self,
        lease_id: &str,
        request: EditLeaseRequest,
    ) -> Result<Lease, ClientError> {
        let path = format!("/v1/leases/{}", utf8_percent_encode(lease_id, QUERY));
        self.send(Method::PATCH, &path, encode(&request)?, RetryPolicy::Sequential).await
    }

    /// Releases a lease, or leaves the queue if it is still waiting.
    pub async fn release(&self, lease_id: &str) -> Result<Released, ClientError> {
        let path = format!("/v1/leases/{}", utf8_percent_encode(lease_id, QUERY));
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Hedged).await
    }

    /// Returns the state of one lock. With `stale`, reads the node's local state.
    pub async fn inspect(&self, name: &str, stale: bool) -> Result<Lock, ClientError> {
        self.inspect_all(name, stale).await.map(|inspected| inspected.lock)
    }

    /// Returns the state of one lock, with its freezes and its latest build number.
    pub async fn inspect_all(&self, name: &str, stale: bool) -> Result<InspectedLock, ClientError> {
        let path = format!("{}{}", lock_path(name), if stale { "?consistency=stale" } else { "" });
        self.get(&path).await
    }

    /// One page of the locks whose names start with a prefix.
    pub async fn list(
        &self,
        prefix: &str,
        limit: u32,
        cursor: Option<&str>,
    ) -> Result<Locks, ClientError> {
        require_complete(self.list_visible(prefix, limit, cursor).await?)
    }

    /// Like [`Client::list`], but also succeeds if the caller may see only some of the locks. The
    /// response lists the visible prefixes.
    pub async fn list_visible(
        &self,
        prefix: &str,
        limit: u32,
        cursor: Option<&str>,
    ) -> Result<ListedLocks, ClientError> {
        self.get(&listing(prefix, &format!("limit={limit}"), cursor)).await
    }

    /// Like [`Client::list`], but reads the node's local state, which may be stale.
    pub async fn list_stale(
        &self,
        prefix: &str,
        cursor: Option<&str>,
    ) -> Result<Locks, ClientError> {
        require_complete(self.get(&listing(prefix, "consistency=stale", cursor)).await?)
    }

    /// Counts the locks under a prefix, and lists `limit` of them after the first `skip`, longest
    /// wait first. Reads the local state of the responding node.
    pub async fn overview(
        &self,
        prefix: &str,
        skip: u64,
        limit: u32,
    ) -> Result<Overview, ClientError> {
        let prefix = utf8_percent_encode(prefix, QUERY);
        self.get(&format!("/v1/overview?prefix={prefix}&skip={skip}&limit={limit}")).await
    }

    /// Force-releases the grant with this token, or all grants for `None`. The lock then stays
    /// unavailable for the lock-delay, or for the remaining time of the lease.
    pub async fn force_release(
        &self,
        name: &str,
        token: Option<u64>,
        reason: &str,
        lock_delay_ms: Option<u64>,
    ) -> Result<ForceReleased, ClientError> {
        let target = token.map_or_else(|| "all=true".to_owned(), |token| format!("token={token}"));
        let reason = utf8_percent_encode(reason, QUERY);
        let delay = parameter("lock_delay_ms", lock_delay_ms);
        let path = format!("{}?{target}&reason={reason}{delay}", lock_path(name));
        // Without a token, a retry could revoke a grant that was made in the meantime.
        let repeat = if token.is_some() { RetryPolicy::Sequential } else { RetryPolicy::Never };
        self.send(Method::DELETE, &path, Bytes::new(), repeat).await
    }

    /// Removes a waiter from the queue of a lock, and a multi-lock waiter from all its queues. Its
    /// client gets the error `waiter-removed`. Requires the `force` permission.
    ///
    /// `waiter_id` is one of [`InspectedLock::waiter_ids`]. `released` in the result is empty if
    /// that request no longer waits, for example because it has been granted the lock.
    pub async fn remove_waiter(
        &self,
        name: &str,
        waiter_id: &str,
        reason: &str,
    ) -> Result<ForceReleased, ClientError> {
        let [waiter_id, reason] = [waiter_id, reason].map(|it| utf8_percent_encode(it, QUERY));
        let path = format!("{}?waiter={waiter_id}&reason={reason}", lock_path(name));
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Sequential).await
    }

    /// Opens a session.
    pub async fn open_session(&self, mut request: SessionRequest) -> Result<Session, ClientError> {
        request.request_id.get_or_insert_with(request_id);
        let body = encode(&request)?;
        let session: Session =
            self.send(Method::POST, "/v1/sessions", body, RetryPolicy::Hedged).await?;
        self.observe_ttl(Some(session.ttl_ms));
        Ok(session)
    }

    /// Renews a session, and with it all its leases.
    pub async fn renew_session(&self, session_id: &str) -> Result<Session, ClientError> {
        let path = format!("/v1/sessions/{}/renew", utf8_percent_encode(session_id, QUERY));
        let session: Session = self.keep_alive(&path).await?;
        self.observe_ttl(Some(session.ttl_ms));
        Ok(session)
    }

    /// Closes a session, and with it all its leases.
    pub async fn close_session(&self, session_id: &str) -> Result<SessionClosed, ClientError> {
        let path = format!("/v1/sessions/{}", utf8_percent_encode(session_id, QUERY));
        // Not hedged, because the response to a duplicate would report zero leases.
        self.send(Method::DELETE, &path, Bytes::new(), RetryPolicy::Sequential).await
    }

    /// Returns the cluster status as seen by the responding node.
    pub async fn cluster(&self) -> Result<Cluster, ClientError> {
        self.get("/v1/cluster").await
    }

    /// Returns the cluster's feature level and the members that pin it, as seen by the responding
    /// node.
    pub async fn level(&self) -> Result<Level, ClientError> {
        self.get("/v1/cluster/level").await
    }

    /// Returns the ids of the members that the responding node cannot reach. Followers of older
    /// releases do not track this, and report none.
    pub async fn silent_members(&self) -> Result<Vec<u64>, ClientError> {
        /// The part of the `GET /v1/cluster` response that lists the IDs of unreachable members.
        #[derive(serde::Deserialize)]
        struct Reachability {
            #[serde(default)]
            silent: Vec<u64>,
        }
        self.get("/v1/cluster").await.map(|it: Reachability| it.silent)
    }

    /// Returns the leader's active alarms ("stoppages"): conditions that block all grants.
    pub async fn stoppages(&self) -> Result<Stoppages, ClientError> {
        self.get("/v1/cluster/stoppages").await
    }

    /// Transfers leadership to the given node, or to the most up-to-date voter.
    pub async fn transfer_leader(&self, node_id: Option<u64>) -> Result<Leader, ClientError> {
        let body = encode(&LeaderRequest { node_id })?;
        let repeat = if node_id.is_some() { RetryPolicy::Sequential } else { RetryPolicy::Never };
        self.send(Method::POST, "/v1/cluster/leader", body, repeat).await
    }

    /// Returns the metrics of the responding node in the Prometheus text format.
    pub async fn metrics(&self) -> Result<String, ClientError> {
        let call = HttpCall::new(Method::GET, "/metrics", Bytes::new(), RetryPolicy::Hedged);
        let (status, page) = self.execute(&call).await?;
        if !status.is_success() {
            return Err(response_error(status, &page));
        }
        Ok(String::from_utf8_lossy(&page).into_owned())
    }
}

/// Rejects a partial listing, which a caller that checks for holders could mistake for a complete
/// one.
fn require_complete(listed: ListedLocks) -> Result<Locks, ClientError> {
    if listed.only.is_empty() {
        return Ok(listed.page);
    }
    let only = listed.only.join(", ");
    let detail = format!(
        "permission denied: the access token may list only the locks that start with {only}"
    );
    let problem = Problem::new("forbidden", "Permission denied", 403, detail);
    Err(ClientError::Refused(Box::new(problem)))
}

/// The path of a page of locks.
fn listing(prefix: &str, option: &str, cursor: Option<&str>) -> String {
    let cursor = parameter("cursor", cursor.map(|it| utf8_percent_encode(it, QUERY)));
    format!("/v1/locks?prefix={}&{option}{cursor}", utf8_percent_encode(prefix, QUERY))
}

fn lock_path(name: &str) -> String {
    format!("/v1/locks/{}", utf8_percent_encode(name, PATH))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::auth::identity::Identity;
    use crate::client::Options;

    const GRANT: &str = r#"{"lease_id":"0123456789abcdef0123456789abcdef","lock":"a","mode":"exclusive","owner":"me","token":7,"ttl_ms":1000,"remaining_ms":990,"waited_ms":0,"metadata":{}}"#;

    /// Hosts that the client treats as remote but that route to this host, so that the token stays
    /// local even if the check fails.
    const NOT_LOOPBACK: [&str; 3] = ["0.0.0.0", "[::]", "[::ffff:0.0.0.0]"];

    /// Starts a fake node that sends these responses in order. Status 0 closes the connection
    /// instead.
    async fn node(answers: Vec<(u16, String)>) -> (String, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let task = tokio::spawn(async move {
            let mut received = Vec::new();
            for (status, body) in answers {
                let (mut stream, _) = listener.accept().await.expect("a client");
                let mut bytes = vec![0; 4096];
                let count = stream.read(&mut bytes).await.expect("a request");
                let mut text = String::from_utf8_lossy(&bytes[..count]).into_owned();
                if !text.contains("request_id") && text.starts_with("POST") {
                    let count = stream.read(&mut bytes).await.expect("its body");
                    text.push_str(&String::from_utf8_lossy(&bytes[..count]));
                }
                received.push(text);
                if status > 0 {
                    let reply = format!(
                        "HTTP/1.1 {status} x\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
                        body.len()
                    );
                    stream.write_all((reply + &body).as_bytes()).await.expect("written");
                }
            }
            received
        });
        (address, task)
    }

    fn client(endpoints: Vec<String>) -> Client {
        Client::new(Options { endpoints, ..Options::default() })
    }

    #[tokio::test]
    async fn partial_listing_is_rejected() {
        let part = r#"{"locks":[],"cursor":null,"staleness_ms":null,"only":["dev/"]}"#.to_owned();
        let answers = vec![(200, part.clone()), (200, part.clone()), (200, part)];
        let (address, _heard) = node(answers).await;
        let client = client(vec![address]);
        for listed in [client.list("", 1, None).await, client.list_stale("", None).await] {
            let refused = listed.expect_err("others may hold the rest");
            assert!(matches!(&refused, ClientError::Refused(it) if it.status == 403), "{refused}");
        }
        assert_eq!(client.list_visible("", 1, None).await.expect("a part").only, ["dev/"]);
    }

    fn request() -> AcquireRequest {
        serde_json::from_str(r#"{"owner":"me","ttl_ms":1000}"#).expect("a request")
    }

    fn request_id(text: &str) -> String {
        let start = text.find("\"request_id\":\"").expect("it has one") + 14;
        text[start..start + 36].to_owned()
    }

    #[tokio::test]
    async fn lost_response_is_retried_with_same_request_id() {
        let (address, node) = node(vec![(0, String::new()), (200, GRANT.to_owned())]).await;
        let (lease, _) = client(vec![address]).acquire("a", request()).await.expect("granted");
        assert_eq!(lease.token, 7);
        let received = node.await.expect("it ended");
        assert_eq!(request_id(&received[0]), request_id(&received[1]));
    }

    #[tokio::test]
    async fn down_or_leaderless_node_is_skipped() {
        let gone = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let down = gone.local_addr().expect("an address").to_string();
        drop(gone);
        let no_leader =
            r#"{"type":"no-leader","title":"t","status":503,"detail":"d","outcome":"not_done"}"#;
        let (lame, _) = node(vec![(503, no_leader.to_owned())]).await;
        let (good, _) = node(vec![(200, GRANT.to_owned())]).await;
        let granted = client(vec![down, lame, good]).acquire("a", request()).await;
        assert_eq!(granted.expect("granted").0.token, 7);
    }

    #[tokio::test]
    async fn rejection_is_final_and_has_problem_type() {
        let held = r#"{"type":"lock-held","title":"t","status":409,"detail":"held by b","outcome":"not_done"}"#;
        let (address, _) = node(vec![(409, held.to_owned())]).await;
        let refused = client(vec![address]).acquire("a", request()).await;
        let Err(ClientError::Refused(problem)) = refused else { panic!("{refused:?}") };
        assert_eq!(problem.kind, "lock-held");
    }

    #[tokio::test]
    async fn quota_error_after_ambiguous_attempt_is_unknown() {
        let busy = r#"{"type":"quota-exceeded","title":"t","status":429,"detail":"too many calls","outcome":"not_done"}"#;
        let (silent, _) = node(vec![(0, String::new())]).await;
        let (refusing, _) = node(vec![(429, busy.to_owned())]).await;
        let (endpoints, deadline) = (vec![silent, refusing], Duration::from_millis(500));
        let hasty = Client::new(Options { endpoints, deadline, ..Options::default() });
        let unsure = hasty.acquire("a", request()).await;
        assert!(matches!(unsure, Err(ClientError::Unknown(_))), "{unsure:?}");
        let (refusing, _) = node(vec![(429, busy.to_owned())]).await;
        let refused = client(vec![refusing]).acquire("a", request()).await;
        assert!(matches!(refused, Err(ClientError::Refused(_))), "{refused:?}");
    }

    #[tokio::test]
    async fn lock_is_released_after_unreadable_grant() {
        let released = r#"{"released":true,"lease_id":"0","lock":"a","token":7}"#;
        let answers = [(200, "damaged"), (200, GRANT), (200, released)];
        let (address, node) = node(answers.map(|(s, b)| (s, b.to_owned())).into()).await;
        let client = client(vec![address]);
        let lost = client.acquire("a", request()).await;
        assert!(matches!(lost, Err(ClientError::Protocol(_))), "{lost:?}");
        client.given_back().await;
        let received = node.await.expect("it ended");
        assert_eq!(request_id(&received[0]), request_id(&received[1]));
        assert!(received[2].starts_with("DELETE /v1/leases/0123456789abcdef"), "{received:?}");
    }

    #[tokio::test]
    async fn released_waiter_is_not_requeued() {
        let left = r#"{"type":"lease-gone","title":"t","status":410,"detail":"it was released","outcome":"not_done","how":"released"}"#;
        let (address, _) = node(vec![(410, left.to_owned())]).await;
        let wait_on_stream =
            client(vec![address]).lock("a").wait(Duration::from_mins(1)).acquire().await;
        let Err(ClientError::Refused(problem)) = wait_on_stream else {
            panic!("{wait_on_stream:?}")
        };
        assert_eq!(problem.kind, "lease-gone");
    }

    const BAD_REQUEST: &str =
        r#"{"type":"bad-request","title":"t","status":400,"detail":"d","outcome":"not_done"}"#;
    const TICK_DONE: &str =
        r#"{"type":"tick-done","title":"t","status":409,"detail":"d","outcome":"not_done"}"#;

    fn body(request: &str) -> serde_json::Value {
        serde_json::from_str(request.split_once("\r\n\r\n").expect("a body").1).expect("JSON")
    }

    #[tokio::test]
    async fn long_wait_is_one_request_and_is_shortened_for_old_node() {
        let (address, node) = node(vec![(400, BAD_REQUEST.into()), (200, GRANT.into())]).await;
        let client = client(vec![address]);
        let lock = client.lock("a").ttl(Duration::from_secs(1)).wait(Duration::from_hours(3));
        let acquiring = tokio::spawn(lock.acquire());
        let requests = node.await.expect("it ended");
        acquiring.abort();
        assert!(body(&requests[0])["wait_ms"].as_u64() > Some(2 * 3_600_000), "{requests:?}");
        assert_eq!(body(&requests[1])["wait_ms"], 3_600_000);
    }

    #[tokio::test]
    async fn once_falls_back_to_minimum_hold_on_old_node() {
        let done = r#"{"type":"lock-held","title":"t","status":409,"detail":"d","outcome":"not_done","in_shortest_hold":true}"#;
        let (address, node) = node(vec![(400, BAD_REQUEST.into()), (409, done.into())]).await;
        let result = client(vec![address]).once("a", Duration::from_secs(10)).await;
        assert!(matches!(result, Ok(None)), "{result:?}");
        let requests = node.await.expect("it ended");
        assert_eq!(body(&requests[0])["once"]["period_ms"], 10_000);
        assert_eq!(body(&requests[1])["min_hold_ms"], 9_000);
    }

    /// The body of an error from a cluster at this feature level.
    fn rejection_at_level(kind: &str, status: u16, level: u16) -> (u16, String) {
        let problem = serde_json::json!({
            "type": kind, "title": "t", "status": status, "detail": "d", "outcome": "not_done",
            "feature_level": level,
        });
        (status, problem.to_string())
    }

    #[tokio::test]
    async fn invalid_long_wait_is_not_shortened_for_current_cluster() {
        let invalid = rejection_at_level("bad-request", 400, 7);
        let (address, _node) = node(vec![invalid, (200, GRANT.into())]).await;
        let too_long = AcquireRequest { wait_ms: Some(u64::MAX), ..request() };
        let result = client(vec![address]).acquire("a", too_long).await;
        assert!(matches!(result, Err(ClientError::Refused(_))), "{result:?}");
    }

    #[tokio::test]
    async fn invalid_once_does_not_fall_back_on_current_cluster() {
        let invalid = rejection_at_level("bad-request", 400, 7);
        let (address, _node) = node(vec![invalid, (409, TICK_DONE.into())]).await;
        let result = client(vec![address]).once("a", Duration::ZERO).await;
        assert!(matches!(result, Err(ClientError::Refused(_))), "{result:?}");
    }

    #[tokio::test]
    async fn not_upgraded_causes_fallback_only_below_level_7() {
        for (level, is_same_form) in [(6, false), (7, true)] {
            let not_upgraded = rejection_at_level("not-upgraded", 503, level);
            let (address, node) = node(vec![not_upgraded, (409, TICK_DONE.into())]).await;
            let result = client(vec![address]).once("a", Duration::from_secs(10)).await;
            assert!(matches!(result, Ok(None)), "{result:?}");
            let requests = node.await.expect("the node does not panic");
            assert_eq!(body(&requests[1])["once"].is_object(), is_same_form, "level {level}");
        }
    }

    #[tokio::test]
    async fn rejection_by_client_itself_is_not_unsupported() {
        let invalid = AcquireRequest { owner: Some(String::new()), ..request() };
        let error = client(Vec::new()).acquire("a", invalid).await.expect_err("no owner");
        assert!(matches!(error, ClientError::Refused(_)) && !error.may_be_unsupported(), "{error}");
    }

    fn with_token(endpoints: Vec<String>, identity: fn(Identity) -> Identity) -> Client {
        let token = Identity::default().with_token("oarkey1-secret").expect("a token");
        Client::new(Options { endpoints, identity: identity(token), ..Options::default() })
    }

    #[tokio::test]
    async fn token_is_not_sent_in_plaintext_to_remote_host() {
        let (here, _node) = node(vec![(0, String::new())]).await;
        for host in NOT_LOOPBACK {
            let elsewhere = here.replace("127.0.0.1", host);
            let client = with_token(vec![elsewhere.clone()], |it| it);
            let refused = client.cluster().await;
            let Err(ClientError::Insecure(why)) = refused else { panic!("{refused:?}") };
            assert!(why.contains(&elsewhere) && why.contains("--ca"), "{why}");
        }
        let released = r#"{"released":true,"lease_id":"0","lock":"a","token":7}"#;
        let (address, node) = node(vec![(200, released.to_owned())]).await;
        with_token(vec![address], |it| it).release("0").await.expect("the loopback is no network");
        assert!(node.await.expect("it ended")[0].contains("Bearer oarkey1-secret"));
        // `insecure` allows it.
        assert!(!with_token(Vec::new(), Identity::insecure).options.identity.would_leak());
    }

    #[tokio::test]
    async fn insecure_endpoint_after_ambiguous_attempt_is_unknown() {
        let (address, _node) = node(vec![(0, String::new())]).await;
        let elsewhere = address.replace("127.0.0.1", NOT_LOOPBACK[0]);
        let client = with_token(vec![address, elsewhere], |it| it);
        let lost = client.acquire("a", request()).await;
        assert!(matches!(lost, Err(ClientError::Unknown(_))), "{lost:?}");
    }

    #[tokio::test]
    async fn client_without_endpoints_fails_immediately() {
        let client = client(Vec::new());
        let lock = || client.lock("a").owner("me");
        let failures = [
            client.acquire("a", request()).await.err(),
            lock().acquire().await.err(),
            lock().wait(Duration::from_mins(1)).acquire().await.err(),
            client.locks(["a", "b"]).owner("me").acquire().await.err(),
            client.renew("0").await.err(),
            client.release("0").await.err(),
            client.inspect("a", true).await.err(),
            client.cluster().await.err(),
            client.backup().await.err(),
            client.watch("", None).next().await.err(),
        ];
        for failure in failures {
            let Some(ClientError::Unreachable(why)) = failure else { panic!("{failure:?}") };
            assert_eq!(why, "no endpoint is configured");
        }
    }

    #[tokio::test]
    async fn broken_connection_is_not_reused() {
        let released = r#"{"released":true,"lease_id":"0","lock":"a","token":7}"#;
        let answers =
            [(0, ""), (0, ""), (200, released), (200, GRANT)].map(|(s, b)| (s, b.to_owned()));
        let (address, node) = node(answers.into()).await;
        let client = client(vec![address]);
        assert!(client.release("0").await.expect("released").released);
        assert_eq!(client.acquire("a", request()).await.expect("granted").0.token, 7);
        assert_eq!(node.await.expect("it ended").len(), 4);
    }
}
