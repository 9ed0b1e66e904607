package oarlock

import (
	"context"
	"errors"
	"net/url"
	"time"
)

// This file has the fallbacks for clusters below feature level 7.
//
// The client does not probe versions. It sends the current form of a request, and an older cluster
// rejects it without applying anything: an old node with "bad-request", and a new node in a cluster
// with old members with "not-upgraded". The client then sends the older form, and reports its
// result.
//
// A current cluster also responds with "bad-request", if the request is invalid. The older form
// could then be granted with another meaning, for example without the holder name. The client
// therefore falls back only if the rejection reports a feature level below 7, or none.

// featureLevel is the level below which the client sends the older forms. pipelineLevel is the level
// that the option Pipeline needs.
const featureLevel, pipelineLevel = 7, 8

// legacyWaitMax is the time after which the wait of one request ends below feature level 7.
const legacyWaitMax = time.Hour

// needsFallback reports whether the cluster may have rejected the request only because it is too
// old.
func (r *request) needsFallback(err error) bool {
	var rejection *Refused
	if !r.hasFallback || !errors.As(err, &rejection) {
		return false
	}
	if rejection.Type != typeBadRequest && rejection.Type != typeNotUpgraded {
		return false
	}
	return rejection.isBelow(featureLevel)
}

// isUnsupported reports whether only an upgrade of the cluster can help, so that a retry of the
// request is pointless.
func (r *request) isUnsupported(err error) bool {
	var rejection *Refused
	// A pipeline has no older form: without it, the builds of all pipelines would be compared.
	if r.hasPipeline && errors.As(err, &rejection) && rejection.Type == typeNotUpgraded {
		return rejection.isBelow(pipelineLevel)
	}
	return r.needsFallback(err)
}

// isBelow reports whether the rejection comes from a cluster below a feature level.
func (r *Refused) isBelow(neededLevel float64) bool {
	// Older nodes do not report the level.
	level, isReported := r.Fields["feature_level"].(float64)
	return !isReported || level < neededLevel
}

// legacyAcquire builds the older form of an acquire. It keeps the request id, because a new node
// may have applied a hedged copy of the current form.
func (c *Client) legacyAcquire(
	ctx context.Context, call *acquireCall, spec lockSpec, wait time.Duration, requestID string,
) (*request, error) {
	if spec.inheritsName() {
		canJoin, err := c.canJoin(ctx, call, &spec)
		if err != nil {
			return nil, err
		}
		if spec.isInherited = false; !canJoin {
			spec.holder = ""
		}
	}
	if spec.tick != nil {
		// A minimum hold time blocks the other starts. The last 10 % of the period allow for a
		// timer that fires early.
		spec.acquireOptions.MinHoldMs, spec.tick = spec.tick.PeriodMs*9/10, nil
	}
	return spec.request(minDuration(wait, legacyWaitMax), requestID), nil
}

// canJoin reports whether the named holder holds or waits for one of the locks. An inherited name
// may be sent only in that case. Otherwise all goroutines would share every lock under that name.
func (c *Client) canJoin(ctx context.Context, call *acquireCall, spec *lockSpec) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, minDuration(c.timeout, call.timeLeft()))
	defer cancel()
	var state HolderState
	path := "/v1/holders?as=" + url.QueryEscape(spec.holder)
	reply, err := call.send(ctx, newRequest("GET", path, "leases", nil), c.nodes.hedgeDelay, nil)
	if err == nil {
		err = reply.read(&state)
	}
	if err != nil && !errors.Is(err, ErrNotHeld) {
		return false, err
	}
	has := map[string]bool{}
	for _, lease := range state.Leases {
		has[lease.Lock] = has[lease.Lock] || lease.Freeze == ""
	}
	for _, waiting := range state.Waiting {
		has[waiting.Lock] = true
	}
	for _, claim := range spec.claims {
		if has[claim.Name] {
			return true, nil
		}
	}
	return false, nil
}

// callWithID sends the renewal or release of a named holder with a request id, which makes it safe
// to retry. An older cluster does not accept the id. Without it, the request is sent at most once.
func (c *Client) callWithID(
	ctx context.Context, class requestClass, path, expects string, body map[string]any, into any,
) error {
	older := newRequest("POST", path, expects, body)
	older.class, older.atMostOnce = class, true
	body["request_id"] = newUUID()
	current := newRequest("POST", path, expects, body)
	current.class, current.hasFallback = class, true
	binding := c.nodes.bindings.current()
	if err := c.call(ctx, binding, current, into); !current.needsFallback(err) {
		return err
	}
	return c.call(ctx, binding, older, into)
}
