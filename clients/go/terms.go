package oarlock

import "time"

const (
	maxHoldLeast, maxHoldMost = time.Second, 366 * 24 * time.Hour
	minHoldMost               = maxHoldMost
	priorityMost              = 9
)

// terms are what a request asks for besides its locks, as the API has it: the coordination of
// deployments. All nodes have to know them, since release 0.2.
type terms struct {
	Build     *uint64 `json:"build,omitempty"`
	Priority  int     `json:"priority,omitempty"`
	MaxHoldMs int64   `json:"max_hold_ms,omitempty"`
	MinHoldMs int64   `json:"min_hold_ms,omitempty"`
	Any       bool    `json:"any,omitempty"`
	Count     int     `json:"count,omitempty"`
	Under     *string `json:"under,omitempty"`
	Override  *string `json:"override,omitempty"`
}

// Reason is why the program wants the lock. Others read it when they are refused or wait.
func Reason(reason string) LockOption { return Metadata(map[string]string{"reason": reason}) }

// Build is the number of the build that is deployed. It replaces older builds that wait, and no
// older one follows it: those get a Refused of the Type "superseded".
func Build(number uint64) LockOption { return func(s *lockSpec) { s.terms.Build = &number } }

// Priority is 0 to 9. Greater ones are served first, equal ones in the order of their arrival.
func Priority(priority int) LockOption {
	return func(s *lockSpec) {
		if priority < 0 || priority > priorityMost {
			s.err = explain(ErrSettings, "a priority is 0 to %d, not %d", priorityMost, priority)
		}
		s.terms.Priority = priority
	}
}

// MaxHold is after how long the lock is lost, however often it is renewed. The holder is notified a
// third of the TTL earlier.
func MaxHold(span time.Duration) LockOption {
	return func(s *lockSpec) {
		s.span("MaxHold", span, maxHoldLeast, maxHoldMost)
		s.terms.MaxHoldMs = span.Milliseconds()
	}
}

// MinHold is how long after the grant no other client gets the lock, even if it is released before.
func MinHold(span time.Duration) LockOption {
	return func(s *lockSpec) {
		s.span("MinHold", span, 0, minHoldMost)
		s.terms.MinHoldMs = span.Milliseconds()
	}
}

// Any takes one of several locks, the first that is free. Lock.Tokens says which.
func Any() LockOption { return func(s *lockSpec) { s.terms.Any = true } }

// AnyOf takes so many of several locks, all in one step. Lock.Tokens says which.
func AnyOf(count int) LockOption {
	return func(s *lockSpec) {
		if count < 1 {
			s.err = explain(ErrSettings, "AnyOf takes at least 1 lock, not %d", count)
		}
		s.terms.Any, s.terms.Count = true, count
	}
}

// Under passes the freeze with this lease id.
func Under(leaseID string) LockOption {
	return func(s *lockSpec) { s.text("Under", leaseID); s.terms.Under = &leaseID }
}

// Override passes all freezes and newer builds, for a reason that the audit log keeps. It needs the
// right "force".
func Override(reason string) LockOption {
	return func(s *lockSpec) { s.text("Override", reason); s.terms.Override = &reason }
}

func (s *lockSpec) span(what string, span, least, most time.Duration) {
	if span < least || span > most {
		s.err = explain(ErrSettings, "%s is %v to %v, not %v", what, least, most, span)
	}
}
