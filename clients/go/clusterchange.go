package oarlock

import (
	"context"
	"errors"
	"time"
)

// A program must recover if an operator replaces the cluster, but must not move to a stray cluster
// while its own is down. A client therefore changes its cluster only if, for one call and during the
// client's whole timeout, every attempt was rejected by the same other cluster, and every endpoint
// was among them. The conditions are checked after each attempt, and when the call ends.

// clusterCall is one call of the library, such as an acquire, a renewal or the opening of a watch. It
// may send multiple requests, one after the other. Only one goroutine may use it.
type clusterCall struct {
	nodes   *nodes
	binding *binding
	// timeout is the client's timeout, however long this call lasts.
	timeout time.Duration
	streak  rejectionStreak
	// foreignReason describes the last response of another cluster, which onForeign also receives.
	foreignReason string
	onForeign     func(reason string)
	// fixedClusterError ends only this call, in place of a change that Options.Cluster forbids.
	fixedClusterError error
}

// rejectionStreak is an unbroken series of attempts that one other cluster has rejected.
type rejectionStreak struct {
	// since is the start of the call. After any other result, it is zero until the next rejection.
	since    time.Time
	mismatch clusterMismatch
	// addresses has the addresses that have rejected the call, by endpoint.
	addresses map[string][]string
}

// newCall starts a call. Compute the call's deadline afterwards, so that a call which lasts until
// its deadline has lasted for the whole timeout.
func (c *Client) newCall(binding *binding) *clusterCall {
	return &clusterCall{nodes: c.nodes, binding: binding, timeout: c.timeout, streak: rejectionStreak{since: time.Now()}}
}

// endReason returns nil while the call may send requests.
func (c *clusterCall) endReason() error {
	if c.fixedClusterError != nil {
		return c.fixedClusterError
	}
	return c.binding.endReason()
}

// record extends or ends the streak with the result of an attempt.
func (c *clusterCall) record(ctx context.Context, done *attempt) {
	mismatch := mismatchOf(done.err)
	if mismatch == nil && !done.hasResponse.Load() && isOver(ctx) {
		// The end of the call has interrupted the attempt, which thus has no result.
		return
	}
	done.isRecorded = true
	if mismatch != nil {
		c.foreignReason = done.err.Error()
		if c.onForeign != nil {
			c.onForeign(c.foreignReason)
		}
	}

	// An attempt can send multiple copies, and the client's cluster may have responded to the first.
	if mismatch == nil || mismatch.own == mismatch.other || done.hasResponse.Load() {
		c.streak = rejectionStreak{}
		return
	}
	address, _ := done.address.Load().(string)
	c.streak.add(*mismatch, done.endpoint, address)
}

// mismatchOf returns nil unless an attempt has failed because it reached another cluster.
func mismatchOf(err error) *clusterMismatch {
	var failure *attemptError
	if errors.As(err, &failure) {
		return failure.mismatch
	}
	return nil
}

// isOver reports whether ctx is done, or is about to be because its deadline has passed.
func isOver(ctx context.Context) bool {
	deadline, hasDeadline := ctx.Deadline()
	return ctx.Err() != nil || hasDeadline && !time.Now().Before(deadline)
}

func (s *rejectionStreak) add(mismatch clusterMismatch, endpoint, address string) {
	if s.since.IsZero() || s.addresses != nil && s.mismatch != mismatch {
		*s = rejectionStreak{since: time.Now()}
	}
	if s.addresses == nil {
		s.mismatch, s.addresses = mismatch, map[string][]string{}
	}
	if !contains(s.addresses[endpoint], address) {
		s.addresses[endpoint] = append(s.addresses[endpoint], address)
	}
}

// changeClusterIfReplaced changes the client's cluster if the conditions hold. attempts are those of
// the call's current request.
func (c *clusterCall) changeClusterIfReplaced(attempts []*attempt) {
	if !c.isClusterReplaced(attempts) {
		return
	}
	mismatch := c.streak.mismatch
	namedID := c.nodes.settings.cluster
	// A client with a named cluster only returns to that ID, if it has followed a restore. Another
	// restore of the same backup accepts the named ID, but not that of the first restore.
	nextID := mismatch.other
	if namedID != "" {
		nextID = namedID
	}

	if namedID != "" && namedID == mismatch.own {
		c.fixedClusterError = errorf(ErrUnreachable,
			"%v; check the endpoints, and Cluster or OARLOCK_CLUSTER", mismatch.changeReason())
	} else if c.binding.changeCluster(mismatch, nextID) {
		c.nodes.warn("%v; all locks, waits and watches have ended, and later calls use %s",
			mismatch.changeReason(), clusterName(nextID))
	}
}

func (c *clusterCall) isClusterReplaced(attempts []*attempt) bool {
	streak := &c.streak
	if streak.addresses == nil || time.Since(streak.since) < c.timeout {
		return false
	}
	for _, endpoint := range c.nodes.settings.endpoints {
		if !c.nodes.resolver.coversEndpoint(streak.addresses[endpoint], endpoint, streak.since) {
			return false
		}
	}

	// A silent node may belong to the client's cluster. An attempt that has only just begun is no
	// sign of one.
	silentAfter := minDuration(c.nodes.hedgeDelay, hedgeDelayMax)
	for _, one := range attempts {
		if !one.isRecorded && (one.hasResponse.Load() || time.Since(one.createdAt)-one.backoff >= silentAfter) {
			return false
		}
	}
	return true
}
