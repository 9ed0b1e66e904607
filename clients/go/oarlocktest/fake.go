package oarlocktest

import (
	"encoding/json"
	"fmt"
	"net/http"
	"sort"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"oarlock/internal/validate"
)

// heartbeatInterval is the time between two writes to an idle event stream.
const heartbeatInterval = time.Second

// fakeCount gives each fake its own endpoint, by which clients tell clusters apart.
var fakeCount atomic.Int64

// NewFake returns an in-memory cluster.
//
// It supports exclusive and shared locks, permits, multi-lock acquires, FIFO waits, renewal, release,
// expiry, lock-delay, Inspect, List, Status, ForceRelease, Once, watches and elections. It rejects
// everything else, such as named holders and build numbers, with a *oarlock.Refused of the type
// "unsupported"; use Start for those. It checks names and sizes as a node does, and can simulate an
// outage with StartOutage.
func NewFake(t testing.TB) *Cluster {
	t.Helper()
	endpoint := fmt.Sprintf("fake-%d.invalid:7400", fakeCount.Add(1))
	return newCluster(t, endpoint, newGateway())
}

// NewHandler returns the HTTP API of a new in-memory cluster, for a test that has to serve it to
// another process. The handler also has the methods StartOutage and EndOutage of a Cluster.
func NewHandler() http.Handler { return newGateway() }

// featureLevel is the level that the fake reports in "bad-request", as a node does.
const featureLevel = 10

// object is a JSON object in a response of the fake server for unit tests.
type object = map[string]any

// response is the HTTP status and JSON body that the fake server for unit tests returns for a
// request.
type response struct {
	status int
	body   object
}

func ok(body object) *response { return &response{http.StatusOK, body} }

func problem(status int, kind, format string, values ...any) *response {
	body := object{
		"type": kind, "title": kind, "status": status, "outcome": "not_done", "detail": fmt.Sprintf(format, values...),
	}
	if kind == "bad-request" {
		body["feature_level"] = featureLevel
	}
	return &response{status, body}
}

func invalid(flaw *validate.Problem) *response {
	return problem(flaw.Status, flaw.Type, "%s", flaw.Detail)
}

func unsupported(what string) *response {
	return problem(http.StatusBadRequest, "unsupported",
		"the in-memory fake does not support %s; use oarlocktest.Start to test against a real cluster", what)
}

func (r *response) with(fields object) *response {
	for name, value := range fields {
		r.body[name] = value
	}
	return r
}

func (r *response) write(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(r.status)
	// The client may have disconnected.
	_ = json.NewEncoder(w).Encode(r.body)
}

func (f *fake) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	path := r.URL.Path
	switch {
	case r.Method == http.MethodPost && (path == "/v1/locks" || strings.HasPrefix(path, "/v1/locks/")):
		f.serveAcquire(w, r)
	case r.Method == http.MethodGet && path == "/v1/watch":
		f.serveWatch(w, r)
	default:
		f.mutex.Lock()
		result := f.route(r)
		f.mutex.Unlock()
		result.write(w)
	}
}

// route handles the requests that never block.
func (f *fake) route(r *http.Request) *response {
	resource, name, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/v1/"), "/")
	if flaw := validate.Name(name); resource == "locks" && name != "" && flaw != nil {
		return invalid(flaw)
	}
	switch route := r.Method + " " + resource; {
	case route == "GET cluster" && name == "":
		return ok(object{"cluster_id": "fake", "node_id": 1, "leader_id": 1, "term": 1, "ready": true,
			"members": []object{{"id": 1, "voter": true}}})
	case route == "GET locks" && name == "":
		return f.list(r.URL.Query().Get("prefix"))
	case route == "GET locks":
		return ok(f.describe(name))
	case route == "DELETE locks" && name != "":
		return f.forceRelease(name, r.URL.Query())
	case route == "POST leases" && strings.HasSuffix(name, "/renew"):
		return f.renew(strings.TrimSuffix(name, "/renew"))
	case route == "DELETE leases":
		return f.release(name)
	case route == "POST failures" && name == "":
		return f.reportFailure(r)
	}
	return unsupported(r.Method + " " + r.URL.Path)
}

func (f *fake) reportFailure(r *http.Request) *response {
	var report struct {
		LeaseIDs []string `json:"lease_ids"`
		Result   string
		Keep     bool
	}
	if err := json.NewDecoder(r.Body).Decode(&report); err != nil || report.Keep {
		return unsupported("this failure report")
	}
	var leases []object
	for _, id := range report.LeaseIDs {
		if result := f.fail(id, report.Result == "stopped"); result.status == http.StatusOK {
			leases = append(leases, object{"status": "released"})
		} else {
			leases = append(leases, object{"status": "lost", "problem": result.body})
		}
	}
	return ok(object{"leases": leases})
}

func (f *fake) list(prefix string) *response {
	var names []string
	for name, lock := range f.locks {
		if strings.HasPrefix(name, prefix) && lock.isInUse() {
			names = append(names, name)
		}
	}
	sort.Strings(names)
	locks := make([]object, len(names))
	for i, name := range names {
		locks[i] = f.describe(name)
	}
	return ok(object{"locks": locks, "cursor": nil})
}

func (f *fake) serveAcquire(w http.ResponseWriter, r *http.Request) {
	spec, rejection := parseAcquire(r)
	if rejection != nil {
		rejection.write(w)
		return
	}
	f.mutex.Lock()
	request := f.acquire(spec)
	request.connections++
	f.mutex.Unlock()
	defer f.locked(func() { f.detach(request) })

	isStream := r.Header.Get("Accept") == "text/event-stream"
	if isStream {
		startStream(w)
	}
	heartbeat := time.NewTicker(heartbeatInterval)
	defer heartbeat.Stop()
	positions := map[*lease]int{}
	for {
		f.mutex.Lock()
		result, moves := f.outcome(request), f.moves(request, positions)
		f.mutex.Unlock()
		switch {
		case result != nil && !isStream:
			result.write(w)
			return
		case result != nil && result.status == http.StatusOK:
			sendFrame(w, frame("granted", result.body))
			return
		case result != nil:
			sendFrame(w, frame("refused", result.body))
			return
		case isStream:
			sendFrame(w, moves+": ping\n\n")
		}
		select {
		case <-request.decided:
		case <-heartbeat.C:
		case <-r.Context().Done():
			return
		}
	}
}

// moves returns a "queued" event for each queue position of a request that differs from positions.
func (f *fake) moves(request *acquire, positions map[*lease]int) string {
	var events string
	for _, one := range request.leases {
		if position := indexOf(one.lock.queue, one) + 1; position > 0 && position != positions[one] {
			positions[one] = position
			events += frame("queued", object{
				"lock": one.Name, "lease_id": one.id, "position": position, "why": one.lock.why(),
			})
		}
	}
	return events
}

func (f *fake) serveWatch(w http.ResponseWriter, r *http.Request) {
	f.mutex.Lock()
	// The revision of an event is its index plus one.
	sent := len(f.events)
	f.mutex.Unlock()
	if from, err := strconv.Atoi(r.URL.Query().Get("from_revision")); err == nil {
		sent = from - 1
	}
	startStream(w)
	heartbeat := time.NewTicker(heartbeatInterval)
	defer heartbeat.Stop()
	for {
		f.mutex.Lock()
		events, changed := f.events, f.changed
		f.mutex.Unlock()
		for ; sent < len(events); sent++ {
			if sent >= 0 && strings.HasPrefix(events[sent]["lock"].(string), r.URL.Query().Get("prefix")) {
				sendFrame(w, fmt.Sprintf("id: %d\n%s", sent+1, frame(events[sent]["type"].(string), events[sent])))
			}
		}
		sendFrame(w, fmt.Sprintf("id: %d\n: ping\n\n", sent))
		select {
		case <-changed:
		case <-heartbeat.C:
		case <-r.Context().Done():
			return
		}
	}
}

func startStream(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "text/event-stream")
	w.WriteHeader(http.StatusOK)
}

func frame(kind string, data object) string {
	// The objects contain only strings, numbers and times, so encoding cannot fail.
	encoded, _ := json.Marshal(data)
	return fmt.Sprintf("event: %s\ndata: %s\n\n", kind, encoded)
}

func sendFrame(w http.ResponseWriter, text string) {
	fmt.Fprint(w, text)
	if flusher, isBuffered := w.(http.Flusher); isBuffered {
		flusher.Flush()
	}
}
