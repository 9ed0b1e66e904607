//! The requests with which the supported libraries acquire and release a lock. Each recipe has a
//! lock of its own.

use oarlock_core::command::Mode;
use serde_json::{Value, json};

use super::oracle::Hold;
use super::wire::{Request, Response};

const LOCKGATE_LOSSES: [&str; 2] = ["no existing lock lease found", "lock already leased"];

pub(super) const COMPARE_AND_DELETE: &str = r#"if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end"#;
pub(super) const COMPARE_AND_EXPIRE: &str = r#"if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("pexpire", KEYS[1], ARGV[2]) else return 0 end"#;
const CREATE_OR_RENEW: &str = "local holder = redis.call('get', KEYS[1]) \
    if holder == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) end \
    if holder then return 0 end \
    redis.call('set', KEYS[1], ARGV[1], 'px', ARGV[2]) return 1";
const EXPIRE_OWN_HASH: &str = "if redis.call('hexists', KEYS[1], ARGV[1]) == 0 then return 0 end \
    return redis.call('pexpire', KEYS[1], ARGV[2])";
const CREATE_HASH: &str = "if redis.call('exists', KEYS[1]) == 1 then return 0 end \
    redis.call('hincrby', KEYS[1], ARGV[1], 1) redis.call('pexpire', KEYS[1], ARGV[2]) return 1";
const DELETE_OWN_HASH: &str = "if redis.call('hexists', KEYS[1], ARGV[1]) == 0 then return 0 end \
    return redis.call('del', KEYS[1])";
const ADD_DEADLINE: &str = "local time = redis.call('time') \
    local now = time[1] * 1000 + math.floor(time[2] / 1000) \
    redis.call('zremrangebyscore', KEYS[1], '-inf', now) \
    if redis.call('zcard', KEYS[1]) > 0 then return 0 end \
    redis.call('zadd', KEYS[1], now + ARGV[2], ARGV[1]) redis.call('pexpire', KEYS[1], ARGV[2]) return 1";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recipe {
    /// `SET NX`, and the standard script that compares and deletes.
    RedisPy,
    /// One value for all acquires of a process. The acquire also succeeds if the key still has that
    /// value. The release is a `DELEX IFEQ`, which only the Redis driver may send again.
    Spring,
    /// `SET NX` and `DEL`, as in the `cache.add` locks of Django and Rails.
    CacheAdd,
    /// The same with `DEL` inside `MULTI`, as redis-py's `pipeline()` sends it.
    Pipeline,
    /// A hash with a field for the holder, in scripts that run in Lua.
    Redisson,
    /// A sorted set with the deadline of the holder, by the clock of `TIME`.
    Symfony,
    /// `HSETNX` and `HDEL`, without a TTL.
    Huey,
    Terraform,
    Lockgate,
    Tracker,
    /// A shell script with the native API, whose lock has no TTL.
    Curl,
}

impl Recipe {
    pub(super) const ALL: [Self; 11] = [
        Self::RedisPy,
        Self::Spring,
        Self::CacheAdd,
        Self::Pipeline,
        Self::Redisson,
        Self::Symfony,
        Self::Huey,
        Self::Terraform,
        Self::Lockgate,
        Self::Tracker,
        Self::Curl,
    ];

    /// The recipes that have a [`Self::release_by_name`].
    pub(super) const WITH_RELEASE_BY_NAME: [Self; 6] =
        [Self::Spring, Self::CacheAdd, Self::Pipeline, Self::Huey, Self::Terraform, Self::Curl];

    /// Returns the name of the lock, without the prefix of its protocol.
    pub(super) fn lock(self) -> String {
        format!("work-{self:?}").to_lowercase()
    }

    pub(super) fn ttl_ms(self) -> Option<u64> {
        match self {
            // These expire within a short run.
            Self::RedisPy | Self::Redisson => Some(2_500),
            Self::Symfony => Some(4_000),
            Self::Spring | Self::CacheAdd | Self::Pipeline => Some(8_000),
            // The protocol has no other TTL.
            Self::Lockgate => Some(10_000),
            Self::Huey | Self::Terraform | Self::Tracker | Self::Curl => None,
        }
    }

    /// Whether a node has to read the lock before it can acquire or release it.
    pub(super) fn reads_before_writing(self) -> bool {
        !matches!(self, Self::RedisPy | Self::CacheAdd | Self::Curl)
    }

    /// Returns the request with which the holder `id` tries to acquire the lock.
    pub(super) fn acquire(self, id: &str) -> Request {
        self.acquire_lock(&self.lock(), id)
    }

    /// Like [`Self::acquire`], for any lock.
    pub(super) fn acquire_lock(self, lock: &str, id: &str) -> Request {
        let ttl = self.ttl_ms().unwrap_or(0).to_string();
        match self {
            Self::RedisPy | Self::CacheAdd | Self::Pipeline => {
                Request::redis(&["SET", lock, id, "NX", "PX", &ttl])
            }
            Self::Spring => Request::redis(&["EVAL", CREATE_OR_RENEW, "1", lock, id, &ttl]),
            Self::Redisson => Request::redis(&["EVAL", CREATE_HASH, "1", lock, id, &ttl]),
            Self::Symfony => Request::redis(&["EVAL", ADD_DEADLINE, "1", lock, id, &ttl]),
            Self::Huey => Request::redis(&["HSETNX", lock, "task", id]),
            Self::Terraform => {
                Request::http(format!("LOCK /terraform/{lock}"), json!({"ID": id, "Who": id}))
            }
            Self::Lockgate => Request::http("POST /lockgate/ci/acquire", json!({"lockName": lock})),
            Self::Tracker => {
                Request::http("POST /api/v1alpha1/lock", json!({"service": lock, "who": id}))
            }
            Self::Curl => Request::http(
                format!("POST /v1/locks/{lock}"),
                json!({"owner": id, "ttl_ms": null}),
            ),
        }
    }

    /// Returns how often the library sends one acquire until it has a definite response. redis-py
    /// has the settings of the manual.
    pub(super) fn acquire_attempts(self) -> u32 {
        match self {
            Self::RedisPy => 11,
            Self::Terraform => 3,
            _ => 1,
        }
    }

    /// Returns the handle with which `id` releases the lock, if the response grants it.
    pub(super) fn handle_in(self, response: &Response, id: &str) -> Option<String> {
        let handle = match self {
            _ if !response.is_success() => return None,
            Self::Terraform => id.to_owned(),
            Self::Lockgate => response.text("/lockHandle/uuid"),
            Self::Tracker => response.text("/id"),
            Self::Curl => response.text("/lease_id"),
            _ if matches!(response.body.as_str(), "OK" | "1") => id.to_owned(),
            _ => return None,
        };
        (!handle.is_empty()).then_some(handle)
    }

    /// Whether the hold is that of the holder `id`, which has got this response and this handle.
    pub(super) fn is_hold_of(
        self,
        hold: &Hold,
        id: &str,
        handle: &str,
        response: &Response,
    ) -> bool {
        let token = response.token.or(response.json("/token").as_u64());
        let is_holder = match self {
            // Its requests do not name the holder.
            Self::Lockgate => handle.replace('-', "").parse() == Ok(hold.grant.lease_id),
            _ => hold.holder == id,
        };
        is_holder
            && hold.grant.mode == Mode::Exclusive
            && hold.grant.ttl_ms == self.ttl_ms()
            && token.is_none_or(|token| token == hold.grant.token.0)
    }

    /// Whether a response that does not grant the lock says that another client has it. lockgate
    /// also says so after an error.
    pub(super) fn is_held(self, response: &Response) -> bool {
        match self {
            Self::Lockgate => false,
            Self::Terraform => response.status == 423,
            Self::Tracker => response.body.contains("existingLock"),
            Self::Curl => response.status == 409,
            _ => response.is_success(),
        }
    }

    /// Returns the renewal, if the library has one.
    pub(super) fn renew(self, handle: &str) -> Option<Request> {
        let (lock, ttl) = (self.lock(), self.ttl_ms()?.to_string());
        match self {
            Self::RedisPy => {
                Some(Request::redis(&["EVAL", COMPARE_AND_EXPIRE, "1", &lock, handle, &ttl]))
            }
            Self::Redisson => {
                Some(Request::redis(&["EVAL", EXPIRE_OWN_HASH, "1", &lock, handle, &ttl]))
            }
            Self::Lockgate => {
                let body = json!({"lockHandle": {"uuid": handle, "lockName": lock}});
                Some(Request::http("POST /lockgate/ci/renew-lease", body))
            }
            _ => None,
        }
    }

    pub(super) fn is_renewed(self, response: &Response) -> bool {
        if self == Self::Lockgate { response.json("/err") == "" } else { response.body == "1" }
    }

    /// Whether the response to a renewal or a release says that the holder has no lock.
    pub(super) fn is_lost(self, response: &Response) -> bool {
        if self == Self::Lockgate {
            LOCKGATE_LOSSES.contains(&response.text("/err").as_str())
        } else {
            response.is_success() && response.body == "0"
        }
    }

    /// Returns the situation that shows that the recipe works.
    pub(super) fn grant_situation(self) -> &'static str {
        match self {
            Self::RedisPy => "a grant to redis-py",
            Self::Spring => "a grant to Spring",
            Self::CacheAdd => "a grant to cache.add",
            Self::Pipeline => "a grant to a pipeline",
            Self::Redisson => "a grant to Redisson",
            Self::Symfony => "a grant to Symfony",
            Self::Huey => "a grant to huey",
            Self::Terraform => "a grant to Terraform",
            Self::Lockgate => "a grant to lockgate",
            Self::Tracker => "a grant to Tracker",
            Self::Curl => "a grant to curl",
        }
    }

    /// Returns a request that shows whether the holder with this handle has the lock.
    pub(super) fn inspect(self, handle: &str) -> Request {
        let lock = self.lock();
        match self {
            Self::RedisPy | Self::Spring | Self::CacheAdd | Self::Pipeline => {
                Request::redis(&["GET", &lock])
            }
            Self::Redisson => Request::redis(&["HKEYS", &lock]),
            Self::Symfony => Request::redis(&["ZRANGE", &lock, "0", "-1"]),
            Self::Huey => Request::redis(&["HGET", &lock, "task"]),
            // No read shows the handle.
            Self::Lockgate => self.renew(handle).expect("lockgate has a renewal"),
            Self::Terraform | Self::Tracker | Self::Curl => Request::http("GET /v1/locks", ""),
        }
    }

    /// Whether the response to [`Self::inspect`] shows a holder whose id starts with `id`.
    pub(super) fn shows_holder(self, response: &Response, id: &str) -> bool {
        match self {
            Self::Lockgate => self.is_renewed(response),
            Self::Terraform | Self::Tracker | Self::Curl => {
                let locks = response.json("/locks");
                let mut locks = locks.as_array().into_iter().flatten();
                locks.any(|lock| {
                    work_lock_name(lock) == Some(&self.lock()) && lock.to_string().contains(id)
                })
            }
            _ => response.body.starts_with(id),
        }
    }

    /// Returns the release that names its grant, if the recipe has one.
    pub(super) fn release_by_handle(self, handle: &str) -> Option<Request> {
        let lock = self.lock();
        Some(match self {
            Self::RedisPy => Request::redis(&["EVAL", COMPARE_AND_DELETE, "1", &lock, handle]),
            Self::Redisson => Request::redis(&["EVAL", DELETE_OWN_HASH, "1", &lock, handle]),
            Self::Symfony => Request::redis(&["ZREM", &lock, handle]),
            Self::Terraform => {
                Request::http(format!("UNLOCK /terraform/{lock}"), json!({"ID": handle}))
            }
            Self::Lockgate => {
                let body = json!({"lockHandle": {"uuid": handle, "lockName": lock}});
                Request::http("POST /lockgate/ci/release", body)
            }
            Self::Tracker => Request::http(format!("GET /api/v1alpha1/unlock/{handle}"), ""),
            Self::Curl => Request::http(format!("DELETE /v1/leases/{handle}"), ""),
            Self::Spring | Self::CacheAdd | Self::Pipeline | Self::Huey => return None,
        })
    }

    /// Returns the release that does not name its grant, if the recipe has one. For Terraform and
    /// curl, it is what an operator sends after the holder has died.
    pub(super) fn release_by_name(self, handle: &str) -> Option<Request> {
        let lock = self.lock();
        Some(match self {
            Self::Spring => Request::redis(&["DELEX", &lock, "IFEQ", handle]),
            Self::CacheAdd => Request::redis(&["DEL", &lock]),
            Self::Pipeline => Request::pipeline(&[&["MULTI"], &["DEL", &lock], &["EXEC"]]),
            Self::Huey => Request::redis(&["HDEL", &lock, "task"]),
            Self::Terraform => Request::http(format!("UNLOCK /terraform/{lock}"), ""),
            Self::Curl => {
                Request::http(format!("DELETE /v1/locks/{lock}?all=true&reason=died"), "")
            }
            Self::RedisPy | Self::Redisson | Self::Symfony | Self::Lockgate | Self::Tracker => {
                return None;
            }
        })
    }
}

/// Whether the request writes a key that other clients change with `MULTI`. A transaction holds the
/// key's latch until it has committed, so even a plain write can take further steps.
pub(super) fn may_wait_for_latch(request: &Request) -> bool {
    let Request::Redis(commands) = request else { return false };
    !request.is_plain_read() && commands[0].contains(&Recipe::Pipeline.lock())
}

/// Whether the request is one of the standard scripts that a node replaces with a plain write, and its
/// comparison has succeeded. Otherwise the node also runs the script.
pub(super) fn is_successful_compare_script(request: &Request, response: &Response) -> bool {
    let Request::Redis(commands) = request else { return false };
    let [command] = &commands[..] else { return false };
    let is_standard =
        |script: &String| script == COMPARE_AND_DELETE || script == COMPARE_AND_EXPIRE;
    command.get(1).is_some_and(is_standard) && response.body == "1"
}

/// Whether the response is an error of lockgate, which reports those with the status 200.
pub(super) fn is_lockgate_failure(request: &Request, response: &Response) -> bool {
    let Request::Http { target, .. } = request else { return false };
    if !target.contains(" /lockgate/") {
        return false;
    }
    let error = response.text("/err");
    !error.is_empty() && !LOCKGATE_LOSSES.contains(&error.as_str()) && error != "should wait"
}

/// Returns the name of a listed lock without the prefix of its protocol, if users work under it.
pub(super) fn work_lock_name(listed: &Value) -> Option<&str> {
    let name = short_name(listed["lock"].as_str().expect("`lock` is a string"))?;
    name.starts_with("work-").then_some(name)
}

/// Returns the name of a lock without the prefix of its protocol.
pub(super) fn short_name(path: &str) -> Option<&str> {
    // Terraform's state is stored in a lock that would have the same short name as its real lock.
    path.rsplit('/').next().filter(|_| !path.starts_with("terraform-state/"))
}
