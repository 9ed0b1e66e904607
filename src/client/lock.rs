//! Asks for a lock that renews itself: what is wanted, the wait, and leaving the queue when the program gives up.

use std::convert::Infallible;
use std::time::Duration;

use oarlock_core::limits::{LONG_WAIT_MS_MAX, WAIT_MS_MAX};
use tokio::time::sleep;

use crate::client::{Client, IdFrom, STAGGER, request_id};
use crate::error::ClientError;
use crate::guard::LockGuard;
use crate::owner;
use crate::returns::Pending;
use crate::take::{Way, take};
use crate::time::{ms, since_boot};
use crate::wait::{GRACE_MS, Queued};
use crate::wire::{AcquireManyRequest, ClaimRequest, Metadata, Mode, Terms, TtlMs, WithTerms};

/// How long a lock lives without a renewal if the program does not say.
pub(crate) const TTL: Duration = Duration::from_secs(30);

/// What is called with each new place in a queue.
type OnQueued = Box<dyn FnMut(Queued) + Send>;

/// A lock to take, or several. [`LockBuilder::acquire`] takes them.
#[must_use = "nothing is sent before `acquire`"]
pub struct LockBuilder {
    client: Client,
    request: AcquireManyRequest,
    terms: Terms,
    wait: Duration,
    stop_before: Option<Duration>,
    on_queued: OnQueued,
}

impl Client {
    /// A lock to take and keep. By default it is exclusive, lives for 30 s without a renewal, and
    /// is not waited for. The builder changes that.
    ///
    /// ```no_run
    /// # async fn work(token: u64, lost: oarlock_client::UntilLost) {}
    /// # async fn example(client: oarlock_client::Client) -> Result<(), oarlock_client::ClientError> {
    /// use std::time::Duration;
    ///
    /// let lock = client.lock("deploy/prod").wait(Duration::from_secs(300)).acquire().await?;
    /// work(lock.token(), lock.lost()).await;
    /// lock.release().await
    /// # }
    /// ```
    pub fn lock(&self, name: impl Into<String>) -> LockBuilder {
        self.locks([name])
    }

    /// Several locks to take and keep together. All of them are granted in one step, or none.
    pub fn locks<N: Into<String>>(&self, names: impl IntoIterator<Item = N>) -> LockBuilder {
        let claim = |name: N| ClaimRequest { name: name.into(), ..ClaimRequest::default() };
        let request = AcquireManyRequest {
            locks: names.into_iter().map(claim).collect(),
            ttl_ms: TtlMs::Ms(ms(TTL)),
            grace_ms: Some(GRACE_MS),
            metadata: Some(Metadata::new()),
            ..AcquireManyRequest::default()
        };
        LockBuilder {
            client: self.clone(),
            request,
            terms: Terms::default(),
            wait: Duration::ZERO,
            stop_before: None,
            on_queued: Box::new(|_| {}),
        }
    }
}

impl LockBuilder {
    /// How long the lock stays held without a renewal: what others wait after this machine dies.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl_ms = TtlMs::Ms(ms(ttl));
        self
    }

    /// How long to wait while others hold the lock. The request keeps its queue position; below
    /// feature level 7 only for an hour at a time.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Shares the lock with other shared holders.
    pub fn shared(mut self) -> Self {
        self.request.locks.iter_mut().for_each(|claim| claim.mode = Some(Mode::Shared));
        self
    }

    /// Takes some of the permits of the lock. All who ask name the same limit.
    pub fn permits(mut self, permits: u64, limit: u64) -> Self {
        for claim in &mut self.request.locks {
            claim.mode = Some(Mode::Permits);
            claim.permits = Some(permits);
            claim.limit = Some(limit);
        }
        self
    }

    /// What others see as the holder. The default is `OARLOCK_OWNER`, or else the name of the access token or of the
    /// program, with host and process.
    pub fn owner(mut self, owner: impl Into<String>) -> Self {
        self.request.owner = Some(owner.into());
        self
    }

    /// Adds a text that others see with the holder, such as an address.
    pub fn metadata(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.request.metadata.get_or_insert_default().insert(key.into(), value.into());
        self
    }

    /// Why the program wants the lock. Others read it when they are refused or wait.
    pub fn reason(self, reason: impl Into<String>) -> Self {
        self.metadata("reason", reason)
    }

    /// The number of the build that is deployed. It replaces older builds that wait, and no older one follows it: those
    /// are refused with `superseded`.
    pub fn build(mut self, build: u64) -> Self {
        self.terms.build = Some(build);
        self
    }

    /// 0 to 9. Greater ones are served first, equal ones in the order of their arrival.
    pub fn priority(mut self, priority: u8) -> Self {
        self.terms.priority = Some(priority);
        self
    }

    /// After how long the lock is lost, however often it is renewed.
    pub fn max_hold(mut self, span: Duration) -> Self {
        self.terms.max_hold_ms = Some(ms(span));
        self
    }

    /// How long after the grant no other client gets the lock, even if it is released before.
    pub fn min_hold(mut self, span: Duration) -> Self {
        self.terms.min_hold_ms = Some(ms(span));
        self
    }

    /// Takes one of the locks, the first that is free. The lease says which.
    pub fn any(mut self) -> Self {
        self.terms.any = Some(true);
        self
    }

    /// Takes this many of the locks, all in one step, and holds none while it waits. The leases say which.
    pub fn any_of(mut self, count: u64) -> Self {
        self.terms.count = (count != 1).then_some(count);
        self.any()
    }

    /// Passes the freeze with this lease id.
    pub fn under(mut self, lease_id: impl Into<String>) -> Self {
        self.terms.under = Some(lease_id.into());
        self
    }

    /// Passes all freezes and newer builds, for a reason that the audit log keeps. Needs the right `force`.
    pub fn overriding(mut self, reason: impl Into<String>) -> Self {
        self.terms.overrides = Some(reason.into());
        self
    }

    /// How long the lock stays closed after its holder was lost and did not release it.
    pub fn lock_delay(mut self, delay: Duration) -> Self {
        self.request.locks.iter_mut().for_each(|claim| claim.lock_delay_ms = Some(ms(delay)));
        self
    }

    /// Takes the lock under an open session, whose TTL then counts. The session is renewed during the wait, and
    /// by the guard.
    pub fn session(mut self, session_id: impl Into<String>) -> Self {
        self.request.session_id = Some(session_id.into());
        self
    }

    /// Takes the lock as the [holder](Client::holder) with this name. If that holder has the lock, the guard shares its
    /// grant and token at once, and releases only its own share. Guards with the same name do not exclude each other.
    pub fn holder(mut self, name: impl Into<String>) -> Self {
        self.terms.holder = Some(name.into());
        self.terms.inside = Some(true);
        self
    }

    /// Refuses with `not-held` unless the [holder](Self::holder) still has the lock, instead of taking it anew.
    pub fn held(mut self) -> Self {
        self.terms.held = Some(true);
        self
    }

    /// How long before the end of its trust [`LockGuard::lost`] completes, so that work can stop in good order.
    /// The default is a third of the TTL; more than a half counts as a half.
    pub fn stop_before(mut self, span: Duration) -> Self {
        self.stop_before = Some(span);
        self
    }

    /// Calls this with each new place in a queue while the request waits. A wait of less than 200 ms may bring none.
    pub fn on_queued(mut self, on_queued: impl FnMut(Queued) + Send + 'static) -> Self {
        self.on_queued = Box::new(on_queued);
        self
    }

    /// Takes the lock, and renews it until the guard is released or dropped. Without a wait, a lock that others
    /// hold is refused with `lock-held`; after one, with `wait-timeout`.
    ///
    /// Dropping this future leaves the queue, and gives back what was granted meanwhile, in a task of its own.
    /// [`Client::given_back`] waits for it.
    pub async fn acquire(mut self) -> Result<LockGuard, ClientError> {
        let until = since_boot().saturating_add(self.wait);
        loop {
            let left = until.saturating_sub(since_boot());
            let answer = self.ask(left.min(Duration::from_millis(LONG_WAIT_MS_MAX))).await;
            let Err(ClientError::Refused(problem)) = &answer else { return answer };
            let is_over = match problem.kind.as_str() {
                // Below feature level 7, a wait ends after an hour.
                "wait-timeout" => ms(left) <= WAIT_MS_MAX,
                // The program gave up its place, which it knows from `on_queued`.
                "lease-gone" if problem.how.as_deref() == Some("released") => true,
                // No node could be reached for longer than the place in the queue lasted.
                "lease-gone" | "lease-unknown" => since_boot() >= until,
                _ => true,
            };
            if is_over {
                return answer;
            }
        }
    }

    async fn ask(&mut self, wait: Duration) -> Result<LockGuard, ClientError> {
        let mut request = self.request.clone();
        request.wait_ms = Some(ms(wait));
        request.request_id = Some(request_id());
        if request.session_id.is_some() {
            request.ttl_ms = TtlMs::Absent;
        } else {
            owner::sign(&mut request, self.terms.holder.is_some(), &self.client.options.identity);
        }
        let request = WithTerms { request, terms: self.terms.clone() };
        let mut pending =
            Pending::new(&self.client, IdFrom::Call, Way::Shortest, || request.clone());
        let on_queued = |queued: Queued| {
            pending.note(&queued);
            (self.on_queued)(queued);
        };
        let taking = take(&self.client, &request, IdFrom::Call, Way::Shortest, on_queued);
        let answer = tokio::select! {
            biased;
            answer = taking => answer,
            never = keep_session(&self.client, &self.request, wait) => match never {},
        };
        // Until a guard has the locks, they go back with this future.
        let (granted, trust) = answer.inspect_err(|failed| pending.failed(failed))?;
        let kept = self.client.keep(granted.leases, trust, self.stop_before).await;
        pending.end();
        kept
    }
}

/// Renews a session while its lock is waited for. Afterwards the guard does it.
async fn keep_session(client: &Client, request: &AcquireManyRequest, wait: Duration) -> Infallible {
    let session_id = match &request.session_id {
        Some(session_id) if !wait.is_zero() => session_id,
        _ => return std::future::pending().await,
    };
    loop {
        let renewed = client.renew_session(session_id).await;
        // If the session is over, the answer to the acquire says so.
        let pause = renewed.map_or(STAGGER, |it| Duration::from_millis(it.ttl_ms) / 3);
        sleep(pause).await;
    }
}
