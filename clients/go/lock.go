package oarlock

import (
	"context"
	"errors"
	"sync"
	"time"
)

const (
	// releaseLeast is how long a release may take though the context of the program has ended, as it
	// has after Ctrl-C.
	releaseLeast = time.Second
	// lostReleaseMost is how long a lost lock may take to be given back. It may live, though its
	// holder must not trust it.
	lostReleaseMost = time.Second
)

// Lock is a lock, or several that were taken together. It is renewed in the background until it is
// released or lost, and may be used by several goroutines.
type Lock struct {
	held     *holding
	once     sync.Once
	released error
}

// Context returns a context for the work under the lock. It ends when the lock is lost, early enough
// to stop before another client can have it, and when the lock is released. It is a child of the
// context that was passed to Client.Lock. Lock.Err tells the cause, and so does context.Cause from Go
// 1.20.
func (l *Lock) Context() context.Context { return &lockContext{l.held.ctx, l.held} }

// lockContext looks at the clock of leases as well: after a suspension, Err knows of the loss before
// a timer has run.
type lockContext struct {
	context.Context
	held *holding
}

func (c *lockContext) Err() error {
	_ = c.held.state()
	return c.Context.Err()
}

// Err returns nil while the lock is held, an ErrLost after a loss, and ErrReleased after a release.
// Call it before each step that must not happen twice.
func (l *Lock) Err() error { return l.held.state() }

// Token returns the fencing token. Send it along with each write, and let the resource refuse
// smaller ones. With several locks it is the token of the first one, and protects all: each later
// grant, of any lock, has a greater token.
func (l *Lock) Token() uint64 { return l.held.leases[0].Token }

// Tokens returns the fencing token of each lock, by name.
func (l *Lock) Tokens() map[string]uint64 {
	tokens := make(map[string]uint64, len(l.held.leases))
	for _, lease := range l.held.leases {
		tokens[lease.Lock] = lease.Token
	}
	return tokens
}

// LeaseID returns the right to renew and release the lock: a secret. Of several locks it is the one
// of the first.
func (l *Lock) LeaseID() string { return l.held.leases[0].LeaseID }

// Wanted returns who waited for the lock when it was last renewed, so that a program can give way, or
// nil.
func (l *Lock) Wanted() *Wanted { return l.held.wanted() }

// Remaining returns how long the lock counts as held without another renewal.
func (l *Lock) Remaining() time.Duration {
	if l.held.state() != nil {
		return 0
	}
	return most(l.held.left(), 0)
}

// Release gives the lock back. It returns an ErrLost if the lock was lost before. After any other
// error the lock stays closed until its TTL is over. Further calls return what the first one did.
//
// The context bounds how long to wait for the answer. One that has ended before still leaves the
// release a second, so that `defer lock.Release(ctx)` works after Ctrl-C.
func (l *Lock) Release(ctx context.Context) error {
	l.once.Do(func() { l.released = l.release(ctx) })
	return l.released
}

func (l *Lock) release(ctx context.Context) error {
	held, client := l.held, l.held.client
	limit := least(client.timeout, most(held.left(), releaseLeast))
	lost := held.release()
	if lost != nil {
		limit = lostReleaseMost
	}
	sending, cancel := context.WithTimeout(context.Background(), limit)
	result := make(chan error, 1)
	go func() {
		defer cancel()
		result <- client.releaseAll(sending, held.leases)
	}()
	err := resultWithin(ctx, result)
	var refused *Refused
	switch {
	case lost != nil:
		return lost
	case errors.As(err, &refused) && refused.isEnded():
		return held.lost(refused.Detail)
	}
	return err
}

// resultWithin returns the result, or why it did not come before the context ended.
func resultWithin(ctx context.Context, result <-chan error) error {
	least := time.NewTimer(releaseLeast)
	defer least.Stop()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
	}
	select {
	case err := <-result:
		return err
	case <-least.C:
		return explain(ErrUnknown, "the release has no answer yet (%v); it goes on in the background", ctx.Err())
	}
}
