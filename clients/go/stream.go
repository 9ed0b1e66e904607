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

// silenceMost is how long a stream may be silent. A node writes at least every 10 s, so one that is
// silent for longer hangs.
const silenceMost = 12 * time.Second

// place is the event that reports a place in a queue.
type place struct {
	Lock string `json:"lock"`
	// LeaseID leaves the queue, or gives the lock back if it was granted meanwhile.
	LeaseID    string `json:"lease_id"`
	Position   int    `json:"position"`
	EstimateMs int64  `json:"estimate_ms"`
	Why        Why    `json:"why"`
}

// wait returns the answer to a request that stands in a queue. It moves on from nodes that fail or
// go silent: the place in the queue stays, because the request id does.
func (n *nodes) wait(ctx context.Context, request *request, onPlace func(place)) (*answer, error) {
	search, patience := newSearch(ctx, n, request), n.patience
	// A credential that ends during the wait may be renewed as long as the cluster keeps the place.
	isQueued, kept := false, time.Duration(0)
	listening := func(place place) {
		isQueued, kept = true, 0
		onPlace(place)
	}
	for ctx.Err() == nil {
		try := search.next()
		if !sleep(ctx, try.pause) {
			break
		}
		try.note(try.renewing(func() (*answer, error) {
			return try.listen(ctx, search, least(patience, n.silence), listening)
		}))
		if isOfCredentials(try.err) && (isQueued || isOfOneCopy(try.err)) {
			// It waited, even if its place was not reported yet.
			isQueued = true
			if kept == 0 {
				kept = sinceBoot() + grace
			}
			if sinceBoot() < kept {
				continue
			}
		}
		if answer, err := search.judge(try); answer != nil || err != nil {
			return answer, err
		}
		if !try.isAnswered.Load() {
			patience = longer(patience)
		}
	}
	return nil, search.failure("")
}

// listen follows the events of one node until the last one, which is the answer. The node has to
// begin its answer within a first time, because the next node may know more.
func (t *try) listen(
	ctx context.Context, search *search, first time.Duration, onPlace func(place),
) (*answer, error) {
	streaming, cancel := context.WithCancel(ctx)
	defer cancel()
	watchdog := time.AfterFunc(first, cancel)
	defer watchdog.Stop()
	response, err := t.send(streaming, "text/event-stream")
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	watchdog.Reset(t.nodes.silence)
	kind, _, _ := mime.ParseMediaType(response.Header.Get("Content-Type"))
	if kind != "text/event-stream" {
		answer, err := t.whole(response)
		isBusy := response.StatusCode == http.StatusTooManyRequests || response.StatusCode == http.StatusServiceUnavailable
		if isBusy && !search.isTooLate(0) {
			t.keepDoubt(err)
			// Streams have bounds of their own. A plain request waits as well, but a node that hangs
			// looks the same: the next one is asked after a while, which keeps the place.
			limited, cancel := context.WithTimeout(ctx, t.nodes.silence)
			defer cancel()
			return t.ask(limited)
		}
		return answer, err
	}
	lines := bufio.NewScanner(&activityReader{response.Body, func() { watchdog.Reset(t.nodes.silence) }})
	lines.Buffer(nil, answerMost)
	for {
		kind, data, err := nextEvent(lines)
		if err != nil {
			return nil, &failed{why: fmt.Sprintf("%s: the stream ended: %v", t.endpoint, err)}
		}
		switch kind {
		case "queued":
			var place place
			if json.Unmarshal(data, &place) == nil {
				onPlace(place)
			}
		case "granted":
			return t.understood(http.StatusOK, data)
		case "refused":
			return t.understood(refusal(data).Status, data)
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

// nextEvent reads the next server-sent event with data. Comments are none.
func nextEvent(lines *bufio.Scanner) (kind string, data []byte, err error) {
	for lines.Scan() {
		name, value, _ := strings.Cut(lines.Text(), ":")
		value = strings.TrimPrefix(value, " ")
		switch name {
		case "event":
			kind = value
		case "data":
			// A node writes JSON, which fits into one line.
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
