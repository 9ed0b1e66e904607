package oarlock

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"math"
	"time"
)

// How long a client may trust its lease: from the moment at which it sent the request, for what
// then remained of the lease, less 1 % for the rates of two clocks and a margin for everything
// else. The clock must count the time for which the machine is suspended, because the lease does
// not stop meanwhile.
const (
	trustMargin = 50 * time.Millisecond
	// forever is later than any moment of the clock.
	forever = time.Duration(math.MaxInt64)
	// tick is the longest sleep. Timers stand still while the machine is suspended, so a sleeper
	// looks at the clock of leases this often.
	tick = time.Second
)

// trusted returns how much of a lease may be trusted, counted from the sending of the request.
// Without an expiry, remaining is nil.
func trusted(remainingMs *int64) time.Duration {
	if remainingMs == nil {
		return forever
	}
	sure := time.Duration(*remainingMs-(*remainingMs+99)/100)*time.Millisecond - trustMargin
	if sure < 0 {
		return 0
	}
	return sure
}

// sleepUntil sleeps until the clock of leases shows a moment. It returns false if the context ends
// before.
func sleepUntil(ctx context.Context, moment func() time.Duration) bool {
	for {
		left := moment() - sinceBoot()
		if left <= 0 {
			return ctx.Err() == nil
		}
		if !sleep(ctx, least(left, tick)) {
			return false
		}
	}
}

// sleep returns false if the context ends before the time is over.
func sleep(ctx context.Context, span time.Duration) bool {
	if span <= 0 {
		return ctx.Err() == nil
	}
	timer := time.NewTimer(span)
	defer timer.Stop()
	select {
	case <-timer.C:
		// After a stall both may be ready, and select takes either.
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// spread returns a random part of a span, from the given part to all of it, so that clients that
// failed together do not come back together.
func spread(span time.Duration, from float64) time.Duration {
	var bytes [4]byte
	// Without randomness the whole span is as good.
	if _, err := rand.Read(bytes[:]); err != nil {
		return span
	}
	chance := float64(binary.LittleEndian.Uint32(bytes[:])) / math.MaxUint32
	return time.Duration(float64(span) * (from + (1-from)*chance))
}

func least(a, b time.Duration) time.Duration {
	if a < b {
		return a
	}
	return b
}

func most(a, b time.Duration) time.Duration {
	if a > b {
		return a
	}
	return b
}
