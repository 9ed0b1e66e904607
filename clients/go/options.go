package oarlock

import (
	"time"
	"unicode/utf8"
)

// LockOption says more about a lock that is asked for.
type LockOption func(*lockSpec)

// TTL is how long the lock outlives this process. The default is 30 s; the client renews it at a
// third. A TTL is 100 ms to one day, and counts as 500 ms if it is shorter.
func TTL(ttl time.Duration) LockOption { return func(s *lockSpec) { s.ttl = ttl } }

// Wait is how long to stand in the queue if the lock is held. Without it, ErrHeld comes at once.
func Wait(wait time.Duration) LockOption { return func(s *lockSpec) { s.wait = wait } }

// Metadata adds texts that others see with the holder.
func Metadata(metadata map[string]string) LockOption {
	return func(s *lockSpec) {
		for key, value := range metadata {
			s.text("a key of metadata", key)
			s.text("metadata of "+key, value)
			s.metadata[key] = value
		}
	}
}

// OnWait is called with each new place in a queue, by the goroutine that asked for the lock. The client
// renews a lock that is granted while the function is busy.
func OnWait(f func(Place)) LockOption { return func(s *lockSpec) { s.onWait = f } }

// Shared shares the lock with other shared holders.
func Shared() LockOption { return ofOne("Shared", func(s *lockSpec) { s.claims[0].Shared = true }) }

// Permits takes so many of limit permits, as of a semaphore.
func Permits(permits, limit int) LockOption {
	return ofOne("Permits", func(s *lockSpec) {
		claim := &s.claims[0]
		// Claim.check accepts zero, which means "not given" there.
		if permits < 1 || limit < 1 {
			s.err = claim.invalidPermits()
		}
		claim.Permits, claim.Limit = permits, limit
	})
}

// LockDelay is how long the lock stays closed if this holder is lost instead of releasing it.
func LockDelay(delay time.Duration) LockOption {
	return ofOne("LockDelay", func(s *lockSpec) { s.claims[0].LockDelay = delay })
}

// ofOne is an option of a single lock. Several locks say it in their claims.
func ofOne(name string, option LockOption) LockOption {
	return func(s *lockSpec) {
		if s.together {
			s.err = explain(ErrSettings, "%s is for one lock; say it in the Claim of each", name)
			return
		}
		option(s)
	}
}

func (s *lockSpec) text(what, text string) {
	if !utf8.ValidString(text) {
		s.err = explain(ErrSettings, "%s is not UTF-8: %q", what, text)
	}
}
