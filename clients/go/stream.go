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
	ctx, end := n.untilClosed(ctx)
	defer end()
	retryState, hedgeDelay := newRetryState(ctx, n, request), n.hedgeDelay
	// If the credentials expire during the wait, keep retrying for as long as the cluster retains
	// the queue entry: they may be rotated in time.
	isQueued, retainedUntil := false, time.Duration(0)
	onEvent := func(event queueEvent) {
		isQueued, retainedUntil = true, 0
		onPlace(event)
	}
	var plain plainWait
	defer plain.close()
	for ctx.Err() == nil {
		attempt := retryState.next()
		if !sleep(ctx, attempt.backoff) {
			break
		}
		attempt.finish(attempt.withCredentials(func() (*reply, error) {
			return attempt.listen(ctx, retryState, &plain, hedgeDelay, onEvent)
		}))
		if failureOf(attempt.err).isForeign {
			// A wait may have no deadline, so its error may never name the other cluster.
			n.cluster.warnOnce(n.warn)
		}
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
		if reply, err := retryState.evaluate(ctx, attempt); reply != nil || err != nil {
			return reply, err
		}
		if attempt.isUnresponsive() {
			hedgeDelay = longer(hedgeDelay)
		}
	}
	return nil, retryState.failure()
}

// listen reads the event stream of one node, and returns the final event as the reply. The node
// must start its response within first; otherwise the next node is tried.
func (t *attempt) listen(
	ctx context.Context, retryState *retryState, plain *plainWait, first time.Duration, onPlace func(queueEvent),
) (*reply, error) {
	stream, err := t.openStream(ctx, first)
	if err != nil {
		return nil, err
	}
	defer stream.close()
	if response := stream.response; !stream.hasEvents() {
		reply, err := t.readResponse(response)
		isBusy := response.StatusCode == http.StatusTooManyRequests || response.StatusCode == http.StatusServiceUnavailable
		_, isRateLimited := retryAfter(err)
		if isBusy && !isRateLimited && !retryState.isTooLate(0) {
			t.recordAmbiguity(err)
			// Nodes limit streams separately from plain requests.
			return plain.replace(ctx, t)
		}
		return reply, err
	}
	plain.close()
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

// plainWait is the plain request with which an acquire waits if its node rejects an event stream.
//
// A plain request has no heartbeat to show that the node is alive, so it is periodically retried at
// the next node. A leader that sees a waiter's connection close keeps its position for only 3 s, and
// the next node may hang for longer. The old request therefore stays open until a node has responded
// to the retry.
type plainWait struct {
	cancel context.CancelFunc
}

// replace closes the old request, and sends a new one. It returns an *attemptError if a retry is due.
func (p *plainWait) replace(ctx context.Context, t *attempt) (*reply, error) {
	p.close()
	ctx, p.cancel = context.WithCancel(ctx)
	var found *reply
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		found, err = t.exchange(ctx)
	}()
	retry := time.NewTimer(t.nodes.streamIdle)
	defer retry.Stop()
	select {
	case <-done:
		return found, err
	case <-retry.C:
		return nil, &attemptError{why: t.endpoint + ": timed out waiting for a response"}
	}
}

// close closes the connection of the request, if it is still open.
func (p *plainWait) close() {
	if p.cancel != nil {
		p.cancel()
	}
}
