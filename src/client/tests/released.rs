//! A program as users wrote it for the first released version of this crate. It names every public item and
//! builds every struct field by field, so that it compiles only while such programs do. Change it for no other
//! reason than a wrong test: what it uses stays.

use std::time::Duration;

use oarlock_client::backup::Backup;
use oarlock_client::stream::{Cause, End, Gap, Held, Lost, Place, WatchEvent, Why};
use oarlock_client::wire::{
    AccessToken, AccessTokenInfo, AccessTokenRequest, AccessTokenRevoked, AccessTokens,
    AcquireManyRequest, AcquireRequest, Aged, ClaimRequest, Cluster, CycleStep, Fate, Fence,
    FenceRequest, FirstTokenRequest, ForceReleased, HandOverRequest, History, Holder, Invitation,
    InvitationRequest, Leader, LeaderRequest, Lease, LeaseState, Leases, Lock, Locks, Member,
    Members, MembersChanged, Metadata, Mode, Nothing, PastGrant, Problem, Released, ReplaceRequest,
    Session, SessionClosed, SessionRequest, Staleness, Taken, TtlMs, Value, ValueDeleted,
    ValueRequest, Waiter,
};
use oarlock_client::{
    BadIdentity, Certified, Client, ClientError, Identity, Options, Socket, StreamEvent, Trust,
    Watch,
};

fn text(text: &str) -> String {
    text.to_owned()
}

fn holder() -> Holder {
    Holder {
        owner: text("ann"),
        mode: Mode::Permits,
        permits: Some(1),
        limit: Some(2),
        token: 7,
        since: text("2026-01-01T00:00:00Z"),
        held_ms: 1,
        renewed_ms_ago: 1,
        remaining_ms: Some(1),
        in_session: false,
        metadata: Metadata::new(),
    }
}

fn why() -> Why {
    Why {
        cause: Cause::Held,
        text: text("held by ann"),
        holders: vec![holder()],
        ahead: 0,
        reopens_in_ms: None,
        estimate_ms: Some(1),
    }
}

fn lease() -> Lease {
    Lease {
        lease_id: text("0"),
        lock: text("a"),
        mode: Mode::Exclusive,
        permits: None,
        limit: None,
        owner: text("ann"),
        token: 7,
        ttl_ms: Some(1),
        remaining_ms: Some(1),
        waited_ms: 0,
        session_id: None,
        metadata: Metadata::new(),
    }
}

fn problem() -> Problem {
    let step = CycleStep { owner: text("ann"), waits_for: text("a"), held_by: text("bob") };
    Problem {
        kind: text("lock-held"),
        title: text("held"),
        status: 409,
        detail: text("held by ann"),
        outcome: Fate::NotDone,
        lock: Some(text("a")),
        holders: Some(vec![holder()]),
        holder_count: Some(1),
        queue_length: Some(0),
        how: None,
        token: None,
        limit: None,
        why: Some(Box::new(why())),
        oldest_revision: None,
        cycle: Some(vec![step]),
    }
}

fn value() -> Value {
    Value {
        lock: text("a"),
        value: text("v"),
        token: 7,
        owner: text("ann"),
        written: text("2026-01-01T00:00:00Z"),
        revision: 1,
        current: true,
    }
}

fn lock() -> Lock {
    let waiter = Waiter {
        owner: text("bob"),
        mode: Mode::Shared,
        permits: None,
        position: 1,
        waiting_ms: 1,
        attached: true,
        metadata: Metadata::new(),
    };
    Lock {
        lock: text("a"),
        held: true,
        holders: vec![holder()],
        holder_count: 1,
        waiters: vec![waiter],
        queue_length: 1,
        last_token: Some(7),
        token_ceiling: 7,
        revision: Some(1),
        why: Some(why()),
        value: Some(value()),
        staleness_ms: Some(Staleness::Ms(1)),
    }
}

fn acquire_request() -> AcquireRequest {
    AcquireRequest {
        owner: Some(text("ann")),
        ttl_ms: TtlMs::Ms(1_000),
        wait_ms: Some(0),
        mode: Some(Mode::Exclusive),
        permits: None,
        limit: None,
        lock_delay_ms: None,
        session_id: None,
        request_id: None,
        grace_ms: None,
        metadata: None,
    }
}

fn acquire_many_request() -> AcquireManyRequest {
    let claim = ClaimRequest {
        name: text("a"),
        mode: None,
        permits: None,
        limit: None,
        lock_delay_ms: None,
    };
    AcquireManyRequest {
        locks: vec![claim],
        owner: None,
        ttl_ms: TtlMs::Forever,
        wait_ms: None,
        session_id: None,
        request_id: None,
        grace_ms: None,
        metadata: None,
    }
}

fn identity() -> Result<Identity, BadIdentity> {
    let certified = Certified { certificate: b"", key: b"" };
    let refused: Result<Identity, BadIdentity> = Identity::default().with_tls(b"", Some(certified));
    let BadIdentity(_why) = refused.expect_err("there is no certificate in it");
    Ok(Identity::default().with_token("oarkey1-secret")?.insecure())
}

fn meaning(error: &ClientError) -> &str {
    match error {
        ClientError::Refused(problem) => match problem.outcome {
            Fate::NotDone => "no",
            Fate::Unknown => "unknown",
        },
        ClientError::Unreachable(why)
        | ClientError::Unknown(why)
        | ClientError::Insecure(why)
        | ClientError::Protocol(why) => why,
    }
}

async fn locks(client: &Client) -> Result<(), ClientError> {
    let (lease, trust): (Lease, Trust) = client.acquire("a", acquire_request()).await?;
    let _left: Option<Duration> = trust.left();
    let (_, _): (Lease, Trust) = client.renew(&lease.lease_id).await?;
    let (Leases { leases: _ }, _) = client.acquire_many(acquire_many_request()).await?;
    let to = HandOverRequest {
        owner: Some(text("bob")),
        ttl_ms: TtlMs::Absent,
        session_id: None,
        request_id: None,
        metadata: None,
    };
    let (_, _): (Lease, Trust) = client.hand_over(&lease.lease_id, to).await?;
    let Released { released: _, lease_id: _, lock: _, token: _ } =
        client.release(&lease.lease_id).await?;
    let _: Lock = client.inspect("a", true).await?;
    let Locks { locks: _, cursor: _, staleness_ms: _ } = client.list("", 1, Some("61")).await?;
    let _: Locks = client.list_stale("", None).await?;
    let ForceReleased { lock: _, released } =
        client.force_release("a", Some(7), "why", Some(0)).await?;
    let _tokens = released.into_iter().map(|Taken { token }| token);
    let Fence { held: _, lock: _, token: _, remaining_ms: _, note: _ } =
        client.fence("a", 7).await?;
    let _: Value = client.value("a").await?;
    let _: Value = client.set_value("a", "0", "v").await?;
    let ValueDeleted { lock: _, deleted: _ } = client.delete_value("a", "0").await?;
    let History { lock: _, grants: _, next: _, note: _ } = client.history("a", None, 1).await?;
    let _: History = client.history_stale("a", 1).await?;
    let _: PastGrant = client.grant_of_token(7).await?;
    Ok(())
}

async fn sessions_and_tokens(client: &Client) -> Result<(), ClientError> {
    let request =
        SessionRequest { owner: text("ann"), ttl_ms: 1, request_id: None, metadata: None };
    let Session { session_id, owner: _, ttl_ms: _, remaining_ms: _, leases: _, metadata: _ } =
        client.open_session(request).await?;
    let _: Session = client.renew_session(&session_id).await?;
    let _: Session = client.session(&session_id).await?;
    let SessionClosed { closed: _, session_id: _, leases_ended: _ } =
        client.close_session(&session_id).await?;
    let request = AccessTokenRequest {
        name: text("ci"),
        rights: vec![text("acquire")],
        certificate: None,
        ttl_ms: None,
        requests_per_second: None,
        waiting: None,
        streams: None,
        locks: None,
        sessions: None,
    };
    let AccessToken { token_id, name: _, access_token: _, expires_in_ms: _ } =
        client.create_token(&request).await?;
    let _: AccessToken = client.first_token("admin").await?;
    let AccessTokens { tokens } = client.tokens().await?;
    let _names = tokens.into_iter().map(|AccessTokenInfo { name, .. }| name);
    let AccessTokenRevoked { token_id: _, revoked: _ } = client.revoke_token(&token_id).await?;
    Ok(())
}

async fn nodes(client: &Client) -> Result<(), ClientError> {
    let cluster: Cluster = client.cluster().await?;
    let _lag = cluster.members.first().map(|member: &Member| member.lag_entries);
    let Members { leader_id: _, members: _ } = client.members().await?;
    let request = InvitationRequest { node_id: Some(4), ttl_ms: None };
    let Invitation { node_id, join_token: _, expires_in_ms: _ } = client.invite(&request).await?;
    let MembersChanged { node_id: _, is_now: _ } = client.promote(node_id).await?;
    let _: MembersChanged = client.remove_member(4, false).await?;
    let _: MembersChanged = client.replace_member(4, 5).await?;
    let Leader { leader_id: _ } = client.transfer_leader(None).await?;
    let _: String = client.metrics().await?;
    let mut copy: Backup = client.backup().await?;
    while let Some(piece) = copy.next().await? {
        let _progress = (piece.len(), copy.done, copy.bytes, copy.address.as_str());
    }
    let mut watch: Watch<'_> = client.watch("a", Some(1));
    let StreamEvent { kind: _, revision: _, data: _ } = watch.next().await?;
    Ok(())
}

#[test]
fn bodies_that_programs_build_are_written_as_before() {
    let written = serde_json::to_value(acquire_request()).expect("the value serializes");
    let expected =
        serde_json::json!({ "owner": "ann", "ttl_ms": 1000, "wait_ms": 0, "mode": "exclusive" });
    assert_eq!(written, expected);
    let place = Place { lock: text("a"), position: 1, estimate_ms: None, why: why() };
    let read: Place = serde_json::from_value(serde_json::to_value(&place).expect("valid JSON"))
        .expect("the JSON fits");
    assert_eq!(read, place);
    let event = WatchEvent {
        kind: text("granted"),
        lock: text("a"),
        revision: 1,
        token: Some(7),
        owner: None,
        mode: None,
        queue_length: None,
        how: None,
        reason: None,
        held_ms: None,
        queued: Some(true),
    };
    assert_eq!(serde_json::to_value(event).expect("the value serializes")["type"], "granted");
    let others = (
        Gap { oldest_revision: 1 },
        End { why: text("w") },
        Held { lease: lease(), note: text("n") },
        Lost { lock: text("a"), how: text("expired") },
        Aged { body: LeaseState::Held(lease()), staleness_ms: Some(Staleness::Unknown) },
        (FenceRequest { name: text("a"), token: 7 }, FirstTokenRequest { name: text("admin") }),
        (LeaderRequest { node_id: Some(1) }, ReplaceRequest { with: 5 }, Nothing {}),
        ValueRequest { lease_id: text("0"), value: None },
        lock(),
    );
    assert!(serde_json::to_string(&others).expect("the value serializes").contains("\"unknown\""));
}

#[test]
fn causes_and_states_are_those_that_programs_match() {
    let known = |cause| match cause {
        Cause::Held | Cause::Queue | Cause::LockDelay | Cause::Free => true,
    };
    assert!(known(why().cause));
    let lease_id = |state| match state {
        LeaseState::Held(lease) => lease.lease_id,
        LeaseState::Waiting {
            lease_id,
            lock: _,
            owner: _,
            mode: _,
            position: _,
            waiting_ms: _,
        } => lease_id,
    };
    assert_eq!(lease_id(LeaseState::Held(lease())), "0");
    assert_eq!(meaning(&ClientError::Refused(Box::new(problem()))), "no");
}

#[tokio::test]
async fn unreachable_cluster_returns_released_error_variants() {
    let gone = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = gone.local_addr().expect("the socket is bound").to_string();
    drop(gone);
    let identity = identity().expect("the identity has a token");
    assert_eq!(identity.bearer(), Some("Bearer oarkey1-secret"));
    let socket: Result<Socket, ClientError> = identity.connect(&address).await;
    match socket {
        Ok(Socket::Plain(_) | Socket::Secured(_)) => panic!("no node is there"),
        Err(error) => assert!(meaning(&error).contains(&address), "{error}"),
    }
    let options =
        Options { endpoints: vec![address.clone()], deadline: Duration::from_millis(50), identity };
    assert_eq!(Options::default().endpoints.len(), 3);
    let client = Client::new(options);
    for ended in [locks(&client).await, sessions_and_tokens(&client).await, nodes(&client).await] {
        let error = ended.expect_err("no node is there");
        assert!(meaning(&error).contains(&address), "{error}");
    }
}
