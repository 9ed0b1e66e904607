package oarlock

import "time"

const (
	maxHoldMin, maxHoldMax = time.Second, 366 * 24 * time.Hour
	minHoldMax             = maxHoldMax
	priorityMax            = 9
)

// acquireOptions is the JSON form of the options for the coordination of deployments.
type acquireOptions struct {
	Build     *uint64 `json:"build,omitempty"`
	Pipeline  *string `json:"pipeline,omitempty"`
	Priority  int     `json:"priority,omitempty"`
	MaxHoldMs int64   `json:"max_hold_ms,omitempty"`
	MinHoldMs int64   `json:"min_hold_ms,omitempty"`
	Any       bool    `json:"any,omitempty"`
	Count     int     `json:"count,omitempty"`
	Under     *string `json:"under,omitempty"`
	Override  *string `json:"override,omitempty"`
}

// Reason states why the program needs the lock. Clients that wait or are rejected see it.
func Reason(reason string) LockOption { return Metadata(map[string]string{"reason": reason}) }

// Build is the number of the build to deploy. It replaces older builds in the queue, and no older
// build is granted after it. Those requests get a Refused with the Type "superseded".
func Build(number uint64) LockOption { return func(s *lockSpec) { s.acquireOptions.Build = &number } }

// Pipeline names the pipeline that the Build belongs to. Only builds of one pipeline are compared.
func Pipeline(name string) LockOption {
	return func(s *lockSpec) { s.text("Pipeline", name); s.acquireOptions.Pipeline = &name }
}

// Priority is 0 to 9. Higher priorities are served first, and equal ones in order of arrival.
func Priority(priority int) LockOption {
	return func(s *lockSpec) {
		if priority < 0 || priority > priorityMax {
			s.err = errorf(ErrSettings, "Priority must be between 0 and %d; got %d", priorityMax, priority)
		}
		s.acquireOptions.Priority = priority
	}
}

// MaxHold is the time after which the lock is lost, regardless of renewals. The loss is reported a
// third of the TTL earlier.
func MaxHold(span time.Duration) LockOption {
	return func(s *lockSpec) {
		s.span("MaxHold", span, maxHoldMin, maxHoldMax)
		s.acquireOptions.MaxHoldMs = span.Milliseconds()
	}
}

// MinHold is the time after the grant during which no other client can acquire the lock, even if it
// is released earlier.
func MinHold(span time.Duration) LockOption {
	return func(s *lockSpec) {
		s.span("MinHold", span, 0, minHoldMax)
		s.acquireOptions.MinHoldMs = span.Milliseconds()
	}
}

// Any acquires the first available of multiple locks. Lock.Tokens shows which one.
func Any() LockOption { return func(s *lockSpec) { s.acquireOptions.Any = true } }

// AnyOf atomically acquires count of multiple locks. Lock.Tokens shows which ones.
func AnyOf(count int) LockOption {
	return func(s *lockSpec) {
		if count < 1 {
			s.err = errorf(ErrSettings, "count of AnyOf must be at least 1; got %d", count)
		}
		s.acquireOptions.Any, s.acquireOptions.Count = true, count
	}
}

// Under bypasses the freeze with this lease id.
func Under(leaseID string) LockOption {
	return func(s *lockSpec) { s.text("Under", leaseID); s.acquireOptions.Under = &leaseID }
}

// Override bypasses all freezes and newer builds. The audit log records the reason. It requires the
// permission "force".
func Override(reason string) LockOption {
	return func(s *lockSpec) { s.text("Override", reason); s.acquireOptions.Override = &reason }
}

func (s *lockSpec) span(what string, span, low, high time.Duration) {
	if span < low || span > high {
		s.err = errorf(ErrSettings, "%s must be between %v and %v; got %v", what, low, high, span)
	}
}
