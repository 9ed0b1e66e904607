package oarlock

import (
	"context"
	"encoding/json"
	"net/http"
	"time"
)

// queueEvent is the "queued" event, which reports a position in a queue.
type queueEvent struct {
	Lock string `json:"lock"`
	// LeaseID is used to leave the queue, or to release the lock if it was granted in the meantime.
	LeaseID    string `json:"lease_id"`
	Position   int    `json:"position"`
	EstimateMs int64  `json:"estimate_ms"`
	Why        Why    `json:"why"`
}

// wait sends a waiting acquire as an event stream, and returns the final reply. It fails over when
// a node fails or goes idle. The retry has the same request id, and so keeps the queue position.
func (n *nodes) wait(ctx context.Context, request *request, onPlace func(queueEvent)) (*reply, error) {
	retryState, hedgeDelay := newRetryState(ctx, n, request), n.hedgeDelay
	// If the credentials expire during the wait, keep retrying for as long as the cluster retains
	// the queue entry: they may be rotated in time.
	isQueued, retainedUntil := false, time.Duration(0)
	onEvent := func(event queueEvent) {
		isQueued, retainedUntil = true, 0
		onPlace(event)
	}
	for ctx.Err() == nil {
		attempt := retryState.next()
		if !sleep(ctx, attempt.backoff) {
			break
		}
		attempt.finish(attempt.withCredentials(func() (*reply, error) {
			return attempt.listen(ctx, retryState, hedgeDelay, onEvent)
		}))
		// A new ID token would only prove the same credential.
		mayRotate := n.credentials.idToken == nil
		if mayRotate && isAuthError(attempt.err) && (isQueued || isInconclusive(attempt.err)) {
			// The request is queued, even if no event has reported that yet.
			isQueued = true
			if retainedUntil == 0 {
				retainedUntil = sinceBoot() + grace
			}
			if sinceBoot() < retainedUntil {
				continue
			}
		}
		if reply, err := retryState.evaluate(attempt); reply != nil || err != nil {
			return reply, err
		}
		if !attempt.hasResponse.Load() {
			hedgeDelay = longer(hedgeDelay)
		}
	}
	return nil, retryState.failure()
}

// listen reads the event stream of one node, and returns the final event as the reply. The node
// must start its response within first; otherwise the next node is tried.
func (t *attempt) listen(
	ctx context.Context, retryState *retryState, first time.Duration, onPlace func(queueEvent),
) (*reply, error) {
	stream, err := t.openStream(ctx, first)
	if err != nil {
		return nil, err
	}
	defer stream.close()
	if response := stream.response; !stream.hasEvents() {
		reply, err := t.readResponse(response)
		isBusy := response.StatusCode == http.StatusTooManyRequests || response.StatusCode == http.StatusServiceUnavailable
		if isBusy && !t.request.needsFallback(err) && !retryState.isTooLate(0) {
			t.recordAmbiguity(err)
			// Nodes limit streams separately from plain requests. A plain request has no heartbeat
			// to show that the node is alive, so it is periodically retried at the next node. That
			// keeps the queue position.
			limited, cancel := context.WithTimeout(ctx, t.nodes.streamIdle)
			defer cancel()
			return t.exchange(limited)
		}
		return reply, err
	}
	for {
		kind, data, err := stream.next()
		if err != nil {
			return nil, err
		}
		switch kind {
		case "queued":
			var event queueEvent
			if json.Unmarshal(data, &event) == nil {
				onPlace(event)
			}
		case "granted":
			return t.parse(http.StatusOK, data)
		case "refused":
			return t.parse(parseRejection(data).Status, data)
		}
	}
}
