package oarlock

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"mime"
	"net/http"
	"strings"
	"time"
)

// streamIdleMax is the time without data after which the node of a stream is considered
// unresponsive. A node writes at least every 10 s.
const streamIdleMax = 12 * time.Second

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
			return attempt.listen(ctx, retryState, minDuration(hedgeDelay, n.streamIdle), onEvent)
		}))
		if isAuthError(attempt.err) && (isQueued || isInconclusive(attempt.err)) {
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
	return nil, retryState.failure("")
}

// listen reads the event stream of one node, and returns the final event as the reply. The node
// must start its response within first; otherwise the next node is tried.
func (t *attempt) listen(
	ctx context.Context, retryState *retryState, first time.Duration, onPlace func(queueEvent),
) (*reply, error) {
	streaming, cancel := context.WithCancel(ctx)
	defer cancel()
	watchdog := time.AfterFunc(first, cancel)
	defer watchdog.Stop()
	response, err := t.roundTrip(streaming, "text/event-stream")
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	watchdog.Reset(t.nodes.streamIdle)
	kind, _, _ := mime.ParseMediaType(response.Header.Get("Content-Type"))
	if kind != "text/event-stream" {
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
	lines := bufio.NewScanner(&activityReader{response.Body, func() { watchdog.Reset(t.nodes.streamIdle) }})
	lines.Buffer(nil, responseBytesMax)
	for {
		kind, data, err := nextEvent(lines)
		if err != nil {
			return nil, &attemptError{why: fmt.Sprintf("%s: the stream ended: %v", t.endpoint, err)}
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

// activityReader calls onRead whenever data arrives.
type activityReader struct {
	io.Reader
	onRead func()
}

func (r *activityReader) Read(into []byte) (int, error) {
	count, err := r.Reader.Read(into)
	if count > 0 {
		r.onRead()
	}
	return count, err
}

// nextEvent reads the next server-sent event that has data. It skips comments.
func nextEvent(lines *bufio.Scanner) (kind string, data []byte, err error) {
	for lines.Scan() {
		name, value, _ := strings.Cut(lines.Text(), ":")
		value = strings.TrimPrefix(value, " ")
		switch name {
		case "event":
			kind = value
		case "data":
			// Nodes send JSON on a single line, so multi-line data is not needed.
			data = []byte(value)
		case "":
			if lines.Text() != "" {
				continue
			}
			if data != nil {
				return kind, data, nil
			}
			kind = ""
		}
	}
	if lines.Err() == nil {
		return "", nil, io.EOF
	}
	return "", nil, lines.Err()
}
