//! The builder for self-renewing locks, with their acquire options.

use std::future::pending;
use std::time::Duration;

use crate::acquire::cluster_wait::Queued;
use crate::acquire::encoded::queuing_wait_ms;
use crate::client::Client;
use crate::clock::ms;
use crate::error::ClientError;
use crate::lock::acquire_loop::Acquire;
use crate::lock::default_owner;
use crate::lock::guard::LockGuard;
use crate::wire::{AcquireManyRequest, ClaimRequest, Metadata, Mode, Terms, TtlMs, WithTerms};

/// Default TTL.
pub(crate) const TTL: Duration = Duration::from_secs(30);

/// Callback for each new queue position.
type OnQueued = Box<dyn FnMut(Queued) + Send>;

/// Options for acquiring one or more locks. Call [`LockBuilder::acquire`] to send the request.
#[must_use = "nothing is sent before `acquire`"]
pub struct LockBuilder {
    client: Client,
    request: AcquireManyRequest,
    options: Terms,
    wait: Duration,
    stop_before: Option<Duration>,
    on_queued: OnQueued,
}

impl Client {
    /// Returns a builder for a self-renewing lock. By default the lock is exclusive, has a TTL of
    /// 30 s, and the request does not wait.
    ///
    /// ```no_run
    /// # async fn work(token: u64, lost: oarlock_client::UntilLost) {}
    /// # async fn example(client: oarlock_client::Client) -> Result<(), oarlock_client::ClientError> {
    /// use std::time::Duration;
    ///
    /// let lock = client.lock("examples/report").wait(Duration::from_secs(300)).acquire().await?;
    /// work(lock.token(), lock.lost()).await;
    /// lock.release().await
    /// # }
    /// ```
    pub fn lock(&self, name: impl Into<String>) -> LockBuilder {
        self.locks([name])
    }

    /// Returns a builder for multiple locks, which are granted atomically: all or none.
    pub fn locks<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> LockBuilder {
        let locks = names
            .into_iter()
            .map(|name| ClaimRequest { name: name.into(), ..ClaimRequest::default() })
            .collect();

        // Defaults that the builder's methods can change. Empty metadata means the same as `None`.
        let request = AcquireManyRequest {
            locks,
            ttl_ms: TtlMs::Ms(ms(TTL)),
            metadata: Some(Metadata::new()),
            ..AcquireManyRequest::default()
        };

        LockBuilder {
            client: self.clone(),
            request,
            options: Terms::default(),
            wait: Duration::ZERO,
            stop_before: None,
            on_queued: Box::new(|_| {}),
        }
    }
}

impl LockBuilder {
    /// Sets how long the lock stays held without a renewal. Other clients wait this long if the
    /// holder crashes.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl_ms = TtlMs::Ms(ms(ttl));
        self
    }

    /// Sets how long to wait for a held lock. The request keeps its queue position.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Shares the lock with other shared holders.
    pub fn shared(mut self) -> Self {
        for claim in &mut self.request.locks {
            claim.mode = Some(Mode::Shared);
        }
        self
    }

    /// Acquires `permits` of the lock's `limit` permits. All clients must specify the same limit.
    pub fn permits(mut self, permits: u64, limit: u64) -> Self {
        for claim in &mut self.request.locks {
            claim.mode = Some(Mode::Permits);
            claim.permits = Some(permits);
            claim.limit = Some(limit);
        }
        self
    }

    /// Sets the owner that other clients see. The default is `OARLOCK_OWNER`, or else the name of
    /// the access token or executable, with host name and process id.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.request.owner = Some(owner.into());
        self
    }

    /// Adds a metadata entry that other clients can see, such as an address.
    pub fn metadata(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.request.metadata.get_or_insert_default().insert(key.into(), value.into());
        self
    }

    /// Sets the reason for holding the lock, which is shown to rejected and waiting clients.
    pub fn reason(self, reason: impl Into<String>) -> Self {
        self.metadata("reason", reason)
    }

    /// Sets the build number of a deployment. The request replaces waiting older builds, and older
    /// builds cannot follow it: they are rejected with `superseded`.
    pub fn build(mut self, build: u64) -> Self {
        self.options.build = Some(build);
        self
    }

    /// Names the pipeline that numbers the [builds](Self::build). Builds of different pipelines
    /// never replace each other.
    pub fn pipeline(mut self, pipeline: impl Into<String>) -> Self {
        self.options.pipeline = Some(pipeline.into());
        self
    }

    /// Sets the priority, from 0 to 9. Higher priorities are served first, equal ones in FIFO
    /// order.
    pub fn priority(mut self, priority: u8) -> Self {
        self.options.priority = Some(priority);
        self
    }

    /// Sets the maximum hold time, after which the lock is lost regardless of renewals.
    pub fn max_hold(mut self, span: Duration) -> Self {
        self.options.max_hold_ms = Some(ms(span));
        self
    }

    /// Sets the minimum hold time: no other client acquires the lock for this long after the grant,
    /// even if it is released earlier.
    pub fn min_hold(mut self, span: Duration) -> Self {
        self.options.min_hold_ms = Some(ms(span));
        self
    }

    /// Acquires only the first of the locks that is free. The lease identifies it.
    pub fn any(mut self) -> Self {
        self.options.any = Some(true);
        self
    }

    /// Acquires any `count` of the locks atomically, and holds none while waiting. The leases
    /// identify them.
    pub fn any_of(mut self, count: u64) -> Self {
        // One lock is the default of `any`, and needs no `count`.
        self.options.count = if count == 1 { None } else { Some(count) };
        self.any()
    }

    /// Bypasses the freeze with this lease id.
    pub fn under(mut self, lease_id: impl Into<String>) -> Self {
        self.options.under = Some(lease_id.into());
        self
    }

    /// Bypasses all freezes and newer builds. The reason is written to the audit log. Requires the
    /// `force` permission.
    pub fn overriding(mut self, reason: impl Into<String>) -> Self {
        self.options.overrides = Some(reason.into());
        self
    }

    /// Sets the lock-delay: how long the lock stays unavailable if its holder is lost without
    /// releasing it.
    pub fn lock_delay(mut self, delay: Duration) -> Self {
        for claim in &mut self.request.locks {
            claim.lock_delay_ms = Some(ms(delay));
        }
        self
    }

    /// Attaches the lock to an open session, whose TTL then applies. The session is renewed during
    /// the wait, and afterwards by the guard.
    pub fn session(mut self, session_id: impl Into<String>) -> Self {
        self.request.session_id = Some(session_id.into());
        self
    }

    /// Acquires the lock as this [named holder](Client::holder). If the holder already has the
    /// lock, the guard immediately shares its grant and token, and releases only its own share.
    /// Guards with the same name do not exclude each other.
    pub fn holder(mut self, name: impl Into<String>) -> Self {
        self.options.holder = Some(name.into());
        self.options.inside = Some(true);
        self
    }

    /// Fails with `not-held` unless the [holder](Self::holder) still has the lock, instead of
    /// acquiring it again.
    pub fn held(mut self) -> Self {
        self.options.held = Some(true);
        self
    }

    /// Sets how long before the local deadline [`LockGuard::lost`] completes, so that work can stop
    /// gracefully. The default is a third of the TTL, and the maximum is half.
    pub fn stop_before(mut self, span: Duration) -> Self {
        self.stop_before = Some(span);
        self
    }

    /// Sets a callback for each new queue position. A wait of less than 200 ms may report none.
    pub fn on_queued(mut self, on_queued: impl FnMut(Queued) + Send + 'static) -> Self {
        self.on_queued = Box::new(on_queued);
        self
    }

    /// Acquires the lock, and renews it until the guard is released or dropped. If the lock is
    /// held, fails with `lock-held`, or with `wait-timeout` after a wait.
    ///
    /// The lock is held when this returns. A grant that is already lost when it arrives is released
    /// and requested again, until the wait plus [`Options::deadline`](crate::Options::deadline) has
    /// passed. The error is then [`ClientError::Unknown`].
    ///
    /// Dropping this future leaves the queue and releases any grant in a background task, which
    /// [`Client::given_back`] waits for.
    pub async fn acquire(self) -> Result<LockGuard, ClientError> {
        let Self { client, mut request, options, wait, stop_before, mut on_queued } = self;
        request.wait_ms = Some(queuing_wait_ms(ms(wait)));

        // A lock in a session has the session's TTL, and by default its owner.
        if request.session_id.is_some() {
            request.ttl_ms = TtlMs::Absent;
        } else {
            let has_holder = options.holder.is_some();
            default_owner::set_owner(&mut request, has_holder, &client.options.identity);
        }

        let request = WithTerms { request, terms: options };
        let mut acquire = Acquire::new(&client, request, &mut *on_queued);
        Ok(acquire.guard(|_| stop_before, pending::<!>()).await?)
    }
}
