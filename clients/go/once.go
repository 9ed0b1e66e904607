package oarlock

import (
	"context"
	"errors"
	"time"
)

const periodMin = time.Second

// Once calls work on one of several machines, once per tick, and reports whether this one did. The
// first caller holds the lock during work, as with Do, and the lock stays closed for nine tenths of
// every, also if work fails. All others return false and no error at once. A freeze is an ErrHeld.
//
// OARLOCK_AS has no effect. Options that would let several callers work are an ErrSettings.
func (c *Client) Once(
	ctx context.Context, name string, every time.Duration, work func(*Lock) error, options ...LockOption,
) (ran bool, err error) {
	err = c.Do(ctx, name, func(lock *Lock) error {
		ran = true
		return work(lock)
	}, with(with([]LockOption{Unnamed()}, options...), oncePer(every))...)
	var rejection *Refused
	if !ran && errors.As(err, &rejection) && rejection.Type == typeHeld {
		return false, nil
	}
	return ran, err
}

// oncePer closes the lock for most of a tick. The rest of the tick allows for drift.
func oncePer(every time.Duration) LockOption {
	return func(s *lockSpec) {
		s.span("the tick of Once", every, periodMin, minHoldMax)
		if s.wait != 0 || s.holder != "" || s.acquireOptions.MinHoldMs != 0 || s.claims[0].Shared || s.claims[0].Limit != 0 {
			s.err = errorf(ErrSettings, "Once takes none of Wait, As, MinHold, Shared and Permits")
		}
		s.acquireOptions.MinHoldMs = (every / 10 * 9).Milliseconds()
	}
}
