package oarlock

import "context"

// Campaign waits, without a time limit, until this process leads the election with this name. An
// election is an exclusive lock: its holder is the leader, and the fencing token is the term.
// Observers see the Owner and Metadata options, which can carry the leader's address.
//
// Stop acting as leader when the lock's context is done. Release the lock to resign.
//
// Campaign ignores OARLOCK_AS: candidates that inherited one holder name could share the lock, and
// all of them would lead.
func (c *Client) Campaign(ctx context.Context, name string, options ...LockOption) (*Lock, error) {
	options = append([]LockOption{Unnamed()}, options...)
	return c.Lock(ctx, name, append(options, Wait(Forever))...)
}

// Leader returns the current leader of an election, or nil if there is none.
func (c *Client) Leader(ctx context.Context, name string) (*Holder, error) {
	state, err := c.Inspect(ctx, name)
	if err != nil || len(state.Holders) == 0 {
		return nil, err
	}
	return &state.Holders[0], nil
}

// Observer reports the leaders of an election. Only one goroutine may call Next.
type Observer struct {
	watcher *Watcher
	// isCurrent is false if the leader may have changed since the lock was last read.
	isCurrent bool
	// term identifies the last result of Next. It is nil before the first result.
	term *leaderTerm
}

// leaderTerm identifies a leader, and is zero if there is none. It includes the owner because a
// cluster that was recreated repeats its fencing tokens.
type leaderTerm struct {
	token uint64
	owner string
}

// Observe follows an election until ctx is done or the observer is closed.
func (c *Client) Observe(ctx context.Context, name string) (*Observer, error) {
	// The watch is open before the lock is first read, so that no change falls in between.
	watcher, err := c.Watch(ctx, name)
	if err != nil {
		return nil, err
	}
	return &Observer{watcher: watcher}, nil
}

// Next returns the current leader on the first call, and then waits for each change. The result is
// nil if there is no leader. A short-lived leader may be skipped, but never the latest one. After an
// ErrUnreachable, Next may be called again.
func (o *Observer) Next() (*Holder, error) {
	for {
		if !o.isCurrent {
			leader, err := o.watcher.client.Leader(o.watcher.ctx, o.watcher.prefix)
			if err != nil {
				return nil, o.watcher.explain(err)
			}
			term, previous := leaderTerm{}, o.term
			if leader != nil {
				term = leaderTerm{leader.Token, leader.Owner}
			}
			o.isCurrent, o.term = true, &term
			if previous == nil || *previous != term {
				return leader, nil
			}
		}
		// The lock is also read after a reconnect. A cluster that sends no ID, such as `oarlock dev`,
		// may have been recreated meanwhile, and resume the watch without a gap despite another leader.
		event, err := o.watcher.next()
		if err != nil {
			return nil, o.watcher.explain(err)
		}
		o.isCurrent = event.Type == EventQueued || event.Type == EventLeftQueue
	}
}

// Close stops the observer, and interrupts a concurrent Next.
func (o *Observer) Close() { o.watcher.Close() }
