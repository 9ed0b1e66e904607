package oarlock

import (
	"context"
	"errors"
	"log"
	"net/url"
	"os"
	"strconv"
	"time"
)

// Client is a client of one cluster. It may be used by several goroutines, which share its
// connections.
type Client struct {
	nodes   *nodes
	timeout time.Duration
	log     *log.Logger
	// who has what OARLOCK_OWNER and OARLOCK_AS say.
	who who
	// lines are the warnings that wait for the log.
	lines chan struct{}
}

// linesMost are the warnings that wait while the log blocks. Further ones are dropped.
const linesMost = 100

// New returns a client. It sends nothing yet.
func New(options Options) (*Client, error) {
	settings, err := readSettings(options, os.Getenv)
	if err != nil {
		return nil, err
	}
	client := &Client{timeout: options.Timeout, log: options.ErrorLog, lines: make(chan struct{}, linesMost)}
	client.who = who{
		owner:         clean(os.Getenv("OARLOCK_OWNER")),
		holder:        clean(os.Getenv("OARLOCK_AS")),
		isInherited:   true,
		hasFixedToken: settings.token != "" && settings.tokenPath == "",
	}
	client.nodes = newNodes(settings, client.warn)
	if client.timeout < 0 {
		return nil, explain(ErrSettings, "Timeout is not negative, as %v is", client.timeout)
	}
	if client.timeout == 0 {
		client.timeout = defaultTimeout
	}
	if client.log == nil {
		client.log = log.Default()
	}
	return client, nil
}

// warn writes a line in a goroutine of its own: a log that blocks must not stop a renewal.
func (c *Client) warn(format string, values ...any) {
	select {
	case c.lines <- struct{}{}:
		go func() {
			defer func() { <-c.lines }()
			c.log.Printf(format, values...)
		}()
	default:
	}
}

// Lock takes a lock. If another client holds it, the error is an ErrHeld, or with Wait an
// ErrWaitTimeout once the wait is over.
//
// When ctx ends, the client leaves the queue at once, and gives back what was granted meanwhile. The
// context of the lock is a child of ctx; the lock itself is held until Release.
func (c *Client) Lock(ctx context.Context, name string, options ...LockOption) (*Lock, error) {
	spec, err := newLockSpec(c.who, []Claim{{Name: name}}, false, options)
	if err != nil {
		return nil, err
	}
	return c.acquire(ctx, spec)
}

// Locks takes several locks together or none of them. The order of the names cannot cause a
// deadlock.
func (c *Client) Locks(ctx context.Context, claims []Claim, options ...LockOption) (*Lock, error) {
	spec, err := newLockSpec(c.who, claims, true, options)
	if err != nil {
		return nil, err
	}
	return c.acquire(ctx, spec)
}

// Do works under a lock: it takes the lock, calls work, and releases it. It returns the error of
// work; if the lock was lost, the error is an ErrLost that quotes the other one.
func (c *Client) Do(
	ctx context.Context, name string, work func(*Lock) error, options ...LockOption,
) error {
	lock, err := c.Lock(ctx, name, options...)
	if err != nil {
		return err
	}
	// Also after a panic.
	defer lock.Release(ctx)
	err = work(lock)
	released := lock.Release(ctx)
	switch {
	case errors.Is(released, ErrLost) && err != nil && !errors.Is(err, ErrLost):
		return explain(ErrLost, "%v; the work ended with: %v", released, err)
	case errors.Is(released, ErrLost):
		return released
	case released != nil:
		// The work is done.
		c.warn("%s is held until its TTL ends: %v", lock.held.names, released)
	}
	return err
}

// call sends a request that needs no clean-up, within the timeout.
func (c *Client) call(ctx context.Context, request *request, into any) error {
	limited, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	answer, err := c.nodes.ask(limited, request, c.nodes.patience, nil)
	if err != nil {
		if ctx.Err() != nil && !errors.As(err, new(*Refused)) {
			return ctx.Err()
		}
		return err
	}
	return answer.read(into)
}

// Inspect returns who holds a lock and who waits.
func (c *Client) Inspect(ctx context.Context, name string) (*LockState, error) {
	claim := Claim{Name: name}
	if err := claim.check(); err != nil {
		return nil, err
	}
	state := &LockState{}
	return state, c.call(ctx, newRequest("GET", lockPath(name), "lock", nil), state)
}

// List returns the locks whose names begin with a prefix.
func (c *Client) List(ctx context.Context, prefix string) ([]LockState, error) {
	var all []LockState
	query := url.Values{"prefix": {prefix}, "limit": {"1000"}}
	for {
		var page struct {
			Locks  []LockState
			Cursor *string
		}
		if err := c.call(ctx, newRequest("GET", "/v1/locks?"+query.Encode(), "locks", nil), &page); err != nil {
			return nil, err
		}
		all = append(all, page.Locks...)
		if page.Cursor == nil {
			return all, nil
		}
		query.Set("cursor", *page.Cursor)
	}
}

// Force says from whom Client.ForceRelease takes a lock, and why.
type Force struct {
	// Reason is told to the former holder, and stands in the audit log.
	Reason string
	// Token is that of one holder. All takes the lock from every holder.
	Token uint64
	All   bool
	// LockDelay is how long the lock stays closed. Without one it is what remained of the lease,
	// because the former holder may not know yet. A negative one opens the lock at once.
	LockDelay time.Duration
}

// ForceRelease takes a lock from its holder, and returns the tokens that were taken.
func (c *Client) ForceRelease(ctx context.Context, name string, force Force) ([]uint64, error) {
	claim := Claim{Name: name}
	if err := claim.check(); err != nil {
		return nil, err
	}
	if (force.Token == 0) != force.All {
		return nil, explain(ErrSettings, "name the Token of one holder, or say All for every holder")
	}
	query := url.Values{"reason": {force.Reason}}
	if force.All {
		query.Set("all", "true")
	} else {
		query.Set("token", strconv.FormatUint(force.Token, 10))
	}
	if force.LockDelay != 0 {
		query.Set("lock_delay_ms", strconv.FormatInt(most(force.LockDelay, 0).Milliseconds(), 10))
	}
	request := newRequest("DELETE", lockPath(name)+"?"+query.Encode(), "released", nil)
	// A second time could take the lock from a holder that came in between.
	request.once = force.All
	var taken struct{ Released []struct{ Token uint64 } }
	if err := c.call(ctx, request, &taken); err != nil {
		return nil, err
	}
	tokens := make([]uint64, len(taken.Released))
	for i, one := range taken.Released {
		tokens[i] = one.Token
	}
	return tokens, nil
}

// Status returns what a node knows of the cluster, from one that serves if there is any.
func (c *Client) Status(ctx context.Context) (*ClusterState, error) {
	ctx, cancel := context.WithTimeout(ctx, least(c.timeout, patienceFirst))
	defer cancel()
	answers, err := c.nodes.each(ctx, newRequest("GET", "/v1/cluster", "members", nil))
	if err != nil {
		return nil, err
	}
	var found *ClusterState
	for _, answer := range answers {
		state := &ClusterState{}
		if err := answer.read(state); err != nil {
			return nil, err
		}
		if state.Ready && state.LeaderID != nil {
			return state, nil
		}
		found = state
	}
	return found, nil
}
