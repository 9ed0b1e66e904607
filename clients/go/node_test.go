package oarlock

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"
)

// patience is how long a condition may take to come true, on slow machines too.
const patience = time.Minute

func eventually(t testing.TB, what string, condition func() bool) {
	t.Helper()
	for ends := time.Now().Add(patience); time.Now().Before(ends); time.Sleep(5 * time.Millisecond) {
		if condition() {
			return
		}
	}
	t.Fatalf("waited in vain: %s", what)
}

// patiently passes a test a short span, such as a TTL, and the next one if it fails. A busy machine can
// miss any short deadline. A bug fails with the longest span as well.
func patiently(t *testing.T, seconds []float64, test func(testing.TB, time.Duration)) {
	t.Helper()
	span := time.Duration(seconds[0] * float64(time.Second))
	if len(seconds) == 1 {
		test(t, span)
		return
	}
	run, ended := &trial{TB: t}, make(chan struct{})
	go func() {
		defer close(ended)
		test(run, span)
	}()
	<-ended
	if run.failure != "" {
		t.Logf("failed with %v: %s", span, run.failure)
		patiently(t, seconds[1:], test)
	}
}

// trial is a run of a test whose fatal failure ends only that run.
type trial struct {
	testing.TB
	failure string
}

func (t *trial) Fatal(values ...any) { t.Fatalf("%s", fmt.Sprintln(values...)) }

func (t *trial) Fatalf(format string, values ...any) {
	t.failure = fmt.Sprintf(format, values...)
	runtime.Goexit()
}

// received is a request that a node got.
type received struct {
	method, path string
	header       http.Header
	body         map[string]any
	// ttlMs is what the last request for a lock asked for.
	ttlMs int64
	at    time.Time
}

func (r *received) isStream() bool { return r.header.Get("Accept") == "text/event-stream" }

// reply answers a request. One that returns nothing hangs.
type reply func(http.ResponseWriter, *http.Request)

// node is a server on loopback that stands in for a node, with the faults that a test asks for.
type node struct {
	*httptest.Server
	endpoint string
	stopped  chan struct{}

	mutex       sync.Mutex
	answer      func(*received) reply
	all         []*received
	connections int
	ttlMs       int64
}

func newNode(t testing.TB, answer func(*received) reply) *node {
	t.Helper()
	return newNodeAt(t, "127.0.0.1:0", answer)
}

// newNodeAt returns a node at an address of loopback.
func newNodeAt(t testing.TB, address string, answer func(*received) reply) *node {
	t.Helper()
	node := &node{answer: answer, stopped: make(chan struct{}), ttlMs: 30_000}
	node.Server = httptest.NewUnstartedServer(http.HandlerFunc(node.serve))
	node.Listener.Close()
	node.Listener = listens(t, address)
	node.Config.ErrorLog = log.New(io.Discard, "", 0)
	node.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			node.mutex.Lock()
			defer node.mutex.Unlock()
			node.connections++
		}
	}
	node.Start()
	node.endpoint = node.Listener.Addr().String()
	t.Cleanup(func() {
		close(node.stopped)
		node.CloseClientConnections()
		node.Close()
	})
	return node
}

func (n *node) serve(response http.ResponseWriter, request *http.Request) {
	found := &received{
		method: request.Method, path: request.URL.Path, header: request.Header, at: time.Now(),
	}
	// A request without a body has none to decode.
	_ = json.NewDecoder(request.Body).Decode(&found.body)
	n.mutex.Lock()
	if ttl, ok := found.body["ttl_ms"].(float64); ok {
		n.ttlMs = int64(ttl)
	}
	found.ttlMs = n.ttlMs
	n.all = append(n.all, found)
	answer := n.answer
	n.mutex.Unlock()
	if reply := answer(found); reply != nil {
		reply(response, request)
		return
	}
	n.hang(request)
}

// hang says nothing, as a node that was suspended.
func (n *node) hang(request *http.Request) {
	select {
	case <-n.stopped:
	case <-request.Context().Done():
	}
}

// set replaces the answers of the node.
func (n *node) set(answer func(*received) reply) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	n.answer = answer
}

// asked returns the requests with this method and this part in their paths.
func (n *node) asked(method, part string) []*received {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	var found []*received
	for _, one := range n.all {
		if one.method == method && strings.Contains(one.path, part) {
			found = append(found, one)
		}
	}
	return found
}

func (n *node) connected() int {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return n.connections
}

// cut closes the connection without an answer.
func cut(response http.ResponseWriter, _ *http.Request) {
	connection, _, err := response.(http.Hijacker).Hijack()
	if err == nil {
		connection.Close()
	}
}

func sends(status int, kind string, body any) reply {
	return func(response http.ResponseWriter, _ *http.Request) {
		text, ok := body.(string)
		if !ok {
			encoded, _ := json.Marshal(body)
			text = string(encoded)
		}
		response.Header().Set("Content-Type", kind)
		response.WriteHeader(status)
		_, _ = io.WriteString(response, text)
	}
}

type fields map[string]any

func (f fields) with(more fields) fields {
	all := fields{}
	for _, some := range []fields{f, more} {
		for name, value := range some {
			all[name] = value
		}
	}
	return all
}

func problem(kind string, status int) fields {
	return fields{"type": kind, "title": kind, "status": status, "detail": kind, "outcome": "not_done"}
}

func refuses(problem fields) reply {
	return sends(problem["status"].(int), "application/problem+json", problem)
}

const grantedID, queuedID = "1e1e1e1e", "2e2e2e2e"

func grant(ttlMs int64) fields {
	return fields{"lease_id": grantedID, "lock": "a", "token": 7, "remaining_ms": ttlMs}
}

var (
	heldByB = problem(typeHeld, 409).with(fields{
		"lock": "a", "holders": []fields{{"owner": "b"}}, "why": fields{"text": "held by b"}})
	placeOne = fields{"lock": "a", "lease_id": queuedID, "position": 1, "why": fields{"text": "held by b"}}
)

// healthy grants every lock at once.
func healthy(request *received) reply {
	if request.method == "DELETE" {
		return sends(200, "application/json", fields{"released": true})
	}
	if request.isStream() {
		return streams("granted", grant(request.ttlMs))
	}
	return sends(200, "application/json", grant(request.ttlMs))
}

// streams sends one event and ends the stream.
func streams(kind string, data fields) reply {
	encoded, _ := json.Marshal(data)
	return sends(200, "text/event-stream", fmt.Sprintf("event: %s\ndata: %s\n\n", kind, encoded))
}

// queue is a node whose lock is held. It answers those who wait with a stream, and goes on for ever
// after the events that hang.
func (n *node) queues(data fields) reply {
	return func(response http.ResponseWriter, request *http.Request) {
		streams("queued", data)(response, request)
		response.(http.Flusher).Flush()
		n.hang(request)
	}
}

func listens(t testing.TB, address string) net.Listener {
	t.Helper()
	listener, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	return listener
}

// refusing is an endpoint that refuses connections: the local side of a connection, whose port no
// other program can get.
func refusing(t testing.TB) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	taken, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		taken.Close()
		listener.Close()
	})
	return taken.LocalAddr().String()
}
