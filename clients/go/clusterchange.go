package oarlock

import "time"

// A program must recover if an operator replaces the cluster, but must not move to a stray cluster
// while its own is down. A client therefore changes its cluster only if one other cluster has rejected
// all its attempts for a whole timeout (see streak.go), and a call has lasted that long. A call checks
// the conditions after each failed attempt, and when it ends.

// clusterCall is one call of the library, such as an acquire, a renewal or the opening of a watch. It
// may send multiple requests, one after the other. Only one goroutine may use it.
type clusterCall struct {
	nodes   *nodes
	binding *binding
	// timeout is the client's timeout, however long this call lasts.
	timeout   time.Duration
	startedAt time.Time
	// foreignReason describes the last response of another cluster, which onForeign also receives.
	foreignReason string
	onForeign     func(reason string)
	// fixedClusterError ends only this call, in place of a change that Options.Cluster forbids.
	fixedClusterError error
}

// newCall starts a call. Compute the call's deadline afterwards, so that a call which lasts until
// its deadline has lasted for the whole timeout.
func (c *Client) newCall(binding *binding) *clusterCall {
	return &clusterCall{nodes: c.nodes, binding: binding, timeout: c.timeout, startedAt: time.Now()}
}

// endReason returns nil while the call may send requests.
func (c *clusterCall) endReason() error {
	if c.fixedClusterError != nil {
		return c.fixedClusterError
	}
	return c.binding.endReason()
}

// recordForeign keeps the reason of an attempt that has reached another cluster.
func (c *clusterCall) recordForeign(done *attempt) {
	if failureOf(done.err).mismatch == nil {
		return
	}
	c.foreignReason = done.err.Error()
	if c.onForeign != nil {
		c.onForeign(c.foreignReason)
	}
}

// changeClusterIfReplaced changes the client's cluster if the conditions hold. attempts are those of
// the call's current request.
func (c *clusterCall) changeClusterIfReplaced(attempts []*attempt) {
	if time.Since(c.startedAt) < c.timeout {
		return
	}
	for _, one := range attempts {
		if one.isSilent() {
			// The node may belong to the client's cluster.
			return
		}
	}
	mismatch, isReplaced := c.binding.streak.replacement(c.nodes, c.timeout)
	if !isReplaced {
		return
	}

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
