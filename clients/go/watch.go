package oarlock

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"oarlock/internal/validate"
)

// reopenDelayMax is the pause before a broken stream is reopened. It prevents a busy loop if a node
// closes each stream immediately.
const reopenDelayMax = 200 * time.Millisecond

// processWatches is the number of open watchers in this process.
var processWatches atomic.Int64

// EventType is the kind of an Event. docs/api/endpoints.md lists all types, and later releases may
// add more, so ignore unknown ones.
type EventType string

// The common event types.
const (
	EventGranted    EventType = "granted"
	EventQueued     EventType = "queued"
	EventLeftQueue  EventType = "left-queue"
	EventReleased   EventType = "released"
	EventExpired    EventType = "expired"
	EventForced     EventType = "forced"
	EventHandedOver EventType = "handed-over"
	EventFrozen     EventType = "frozen"
	EventThawed     EventType = "thawed"
	// EventGap means that events were missed. Read the locks again; the watch continues.
	EventGap EventType = "gap"
)

// eventReconnected tells an Observer that its watcher has resumed on a new stream. No node sends it.
const eventReconnected EventType = "(reconnected)"

// Event is a change to a lock. Fields that do not apply to its type are zero.
type Event struct {
	Type EventType `json:"type"`
	// Lock is the name of the lock. For a freeze, it is the frozen name or prefix.
	Lock string `json:"lock"`
	// Revision increases with every change in the cluster.
	Revision uint64 `json:"revision"`
	// At is the time on the leader's wall clock.
	At    time.Time `json:"at"`
	Owner string    `json:"owner"`
	// Token is the fencing token of the grant that began or ended.
	Token uint64 `json:"token"`
	Mode  string `json:"mode"`
	// How is the way in which a waiter left the queue, or a freeze ended.
	How string `json:"how"`
	// Reason is the reason of a force release, freeze or override.
	Reason string `json:"reason"`
	// Fields has all fields that the node sent.
	Fields map[string]any `json:"-"`
}

// WatchOption is a functional option for a watch of lock events, such as the revision at which to
// start.
type WatchOption func(*Watcher)

// FromRevision starts a watch at this revision, inclusive, instead of now. To continue an earlier
// watch, pass the revision of its last event plus one.
func FromRevision(revision uint64) WatchOption { return func(w *Watcher) { w.from = &revision } }

// Watcher returns the events of a lock or prefix, in order. If its node fails, it resumes at
// another one without losing or repeating an event. Where that is impossible, it returns an
// EventGap. Only one goroutine may call Next.
type Watcher struct {
	client *Client
	// callerCtx is done when the caller has ended the watch. ctx is also done when the client is closed.
	callerCtx, ctx context.Context
	cancel         context.CancelFunc
	prefix         string
	// isExact is true if prefix is the name of one lock.
	isExact bool
	// from is the revision at which the next stream starts, or nil for the current one.
	from *uint64
	// stream is nil after it broke.
	stream *eventStream
	// hasGap is true until Next has reported that events were missed.
	hasGap bool
}

// Watch watches one lock, and the freezes that cover it, until ctx is done or the watcher is
// closed. It reports every change that happens after it has returned.
func (c *Client) Watch(ctx context.Context, name string, options ...WatchOption) (*Watcher, error) {
	claim := Claim{Name: name}
	if err := claim.check(); err != nil {
		return nil, err
	}
	return c.watch(ctx, &Watcher{prefix: name, isExact: true}, options)
}

// WatchPrefix is like Watch for all locks whose names start with prefix.
func (c *Client) WatchPrefix(ctx context.Context, prefix string, options ...WatchOption) (*Watcher, error) {
	return c.watch(ctx, &Watcher{prefix: prefix}, options)
}

func (c *Client) watch(ctx context.Context, w *Watcher, options []WatchOption) (*Watcher, error) {
	if problem := validate.Prefix(w.prefix); problem != nil {
		return nil, rejectionOf(problem)
	}
	for _, option := range options {
		option(w)
	}
	if limit := watchesMax(); processWatches.Add(1) > int64(limit) {
		processWatches.Add(-1)
		return nil, errorf(ErrSettings, "cannot watch `%s`: this process already has %d watchers, the most that "+
			"its file descriptor limit allows; close unused ones, or use one WatchPrefix", w.prefix, limit)
	}
	w.client = c
	callerCtx, cancel := context.WithCancel(ctx)
	watching, stop := c.nodes.untilClosed(callerCtx)
	w.callerCtx, w.ctx = callerCtx, watching
	uncount := sync.OnceFunc(func() { processWatches.Add(-1) })
	w.cancel = func() {
		cancel()
		stop()
		uncount()
	}
	context.AfterFunc(watching, uncount)
	if err := w.open(); err != nil {
		defer w.Close()
		return nil, w.explain(err)
	}
	return w, nil
}

// Close stops the watcher, and interrupts a concurrent Next.
func (w *Watcher) Close() { w.cancel() }

// Next waits for the next event. It returns the error of the context once that is done or the
// watcher is closed. It returns an ErrUnreachable if the stream broke and no node responded within
// the client's timeout; calling it again then resumes the watch.
func (w *Watcher) Next() (Event, error) {
	for {
		event, err := w.next()
		if err != nil {
			return Event{}, w.explain(err)
		}
		if event.Type != eventReconnected {
			return event, nil
		}
	}
}

// explain replaces err if the client was closed, and completes the error of the caller's deadline.
func (w *Watcher) explain(err error) error {
	if closed := w.client.nodes.closedError(); closed != nil && w.callerCtx.Err() == nil {
		return closed
	}
	return w.client.nodes.cluster.explainDeadline(err)
}

// next is like Next, and also returns an eventReconnected.
func (w *Watcher) next() (Event, error) {
	for w.ctx.Err() == nil {
		isReconnecting := w.stream == nil
		if isReconnecting {
			if err := w.open(); err != nil {
				return Event{}, err
			}
		}
		// A gap is reported only once the new stream is open, so that the caller can safely read the
		// locks again.
		if w.hasGap {
			w.hasGap = false
			return Event{Type: EventGap}, nil
		}
		if isReconnecting {
			return Event{Type: eventReconnected}, nil
		}
		if event, ok := w.read(); ok && w.covers(event) {
			return event, nil
		}
	}
	if w.stream != nil {
		w.stream.close()
	}
	return Event{}, w.ctx.Err()
}

// read returns the next event of the stream, or false after it has closed a stream that ended.
func (w *Watcher) read() (Event, bool) {
	kind, data, err := w.stream.next()
	if last, notNumber := strconv.ParseUint(w.stream.lastID, 10, 64); notNumber == nil {
		last++
		w.from = &last
	}
	if err == nil && kind == "end" {
		err = &attemptError{why: "node ended the watch"}
	}
	if err != nil {
		w.stream.close()
		if w.ctx.Err() == nil {
			w.stream.attempt.finish(nil, err)
		}
		// Without a revision, the next stream cannot start where this one stopped.
		w.stream, w.hasGap = nil, w.from == nil
		sleep(w.ctx, jitter(reopenDelayMax, 0))
		return Event{}, false
	}
	var event Event
	// If a field has an unexpected type, the other fields are still decoded.
	_ = json.Unmarshal(data, &event)
	_ = json.Unmarshal(data, &event.Fields)
	event.Type = EventType(kind)
	return event, true
}

// covers filters the events of a single-lock watch, because nodes match only by prefix.
func (w *Watcher) covers(event Event) bool {
	isFreeze := event.Type == EventFrozen || event.Type == EventThawed
	isPrefix := event.Lock == "" || strings.HasSuffix(event.Lock, "/")
	return !w.isExact || event.Type == EventGap || event.Lock == w.prefix ||
		isFreeze && isPrefix && (event.Lock == "/" || strings.HasPrefix(w.prefix, event.Lock))
}

// open opens a stream. If the node no longer has the next revision, it starts at the current one.
func (w *Watcher) open() error {
	query := url.Values{"prefix": {w.prefix}}
	if w.from != nil {
		query.Set("from_revision", strconv.FormatUint(*w.from, 10))
	}
	request := newRequest(http.MethodGet, "/v1/watch?"+query.Encode(), "revision", nil)
	// A pooled connection may lead to the node that has ended the previous stream.
	request.needsNewConnection = true
	stream, err := w.client.subscribe(w.ctx, request)
	var rejection *Refused
	switch {
	case w.ctx.Err() != nil:
		return w.ctx.Err()
	case errors.As(err, &rejection) && rejection.Type == typeRevisionGone && w.from != nil:
		w.from, w.hasGap = nil, true
		return w.open()
	}
	w.stream = stream
	return err
}

// subscribe opens an event stream at the first node that accepts it within the client's timeout.
// The stream lasts until ctx is done, which must happen when the client is closed.
func (c *Client) subscribe(ctx context.Context, request *request) (*eventStream, error) {
	opening, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	call, openTimeout := c.nodes.newCall(ctx, request, c.timeout), c.nodes.hedgeDelay
	for {
		attempt := call.next()
		if !sleep(opening, attempt.backoff) {
			return nil, call.failure()
		}
		var stream *eventStream
		attempt.finish(attempt.sendAuthenticated(func() (*reply, error) {
			opened, err := attempt.openStream(ctx, min(openTimeout, time.Until(call.deadline)))
			if err != nil {
				return nil, err
			}
			if opened.hasEvents() {
				stream = opened
				return nil, nil
			}
			defer opened.close()
			return attempt.readResponse(opened.response)
		}))
		if stream != nil {
			return stream, nil
		}
		if _, err := call.evaluate(opening, attempt); err != nil {
			return nil, err
		}
		if attempt.isUnresponsive() {
			openTimeout = longer(openTimeout)
		}
	}
}
