package oarlocktest

import (
	"context"
	"net/http"
	"sync"
)

// Outage is what happens to the requests of the application while it is cut off from the cluster.
// Reads fail with oarlock.ErrUnreachable in every outage.
type Outage string

const (
	// Unreachable does not apply writes, and they fail with oarlock.ErrUnreachable.
	Unreachable Outage = "unreachable"
	// LostRequests does not apply writes, and they fail with oarlock.ErrUnknown.
	LostRequests Outage = "lost-requests"
	// LostResponses applies writes, and they fail with oarlock.ErrUnknown.
	LostResponses Outage = "lost-responses"
)

// StartOutage cuts all clients off from a fake until EndOutage, and interrupts their waits and
// watches. Their locks are lost at the local deadlines. The cluster itself keeps running, so leases
// expire, and the other controls work. A real cluster does not support outages.
//
// A call fails only at the client's timeout, so use ClientWithTimeout.
func (c *Cluster) StartOutage(outage Outage) {
	c.t.Helper()
	switch {
	case c.gateway == nil:
		c.t.Error("oarlocktest: a real cluster cannot simulate an outage; use NewFake")
	case outage != Unreachable && outage != LostRequests && outage != LostResponses:
		c.t.Errorf("oarlocktest: unknown outage %q; use Unreachable, LostRequests or LostResponses", outage)
	default:
		c.gateway.StartOutage(outage)
	}
}

// EndOutage ends the outage, if there is one.
func (c *Cluster) EndOutage() {
	if c.gateway != nil {
		c.gateway.EndOutage()
	}
}

// gateway is the node through which the application reaches a fake. During an outage, it responds
// like a node that is cut off from the leader.
type gateway struct {
	fake  *fake
	mutex sync.Mutex
	// outage is empty if there is none.
	outage Outage
	// link is done during an outage, and is replaced afterwards.
	link    context.Context
	cutLink context.CancelFunc
}

func newGateway() *gateway {
	g := &gateway{fake: newFake()}
	g.link, g.cutLink = context.WithCancel(context.Background())
	return g
}

func (g *gateway) StartOutage(outage Outage) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	g.outage = outage
	g.cutLink()
}

func (g *gateway) EndOutage() {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	if g.outage != "" {
		g.outage = ""
		g.link, g.cutLink = context.WithCancel(context.Background())
	}
}

func (g *gateway) state() (Outage, context.Context) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	return g.outage, g.link
}

func (g *gateway) hasOutage() bool {
	outage, _ := g.state()
	return outage != ""
}

func (g *gateway) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	const detail = "the fake cluster simulates an outage"
	outage, link := g.state()
	if outage == Unreachable {
		problem(http.StatusServiceUnavailable, "no-leader", detail).write(w)
		return
	}

	// If the link is already cut, the fake applies the request, but neither waits nor responds.
	writer := &linkWriter{ResponseWriter: w, link: link}
	if outage != LostRequests {
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		defer context.AfterFunc(link, cancel)()
		g.fake.ServeHTTP(writer, r.WithContext(ctx))
	}
	if !writer.hasStarted {
		problem(http.StatusGatewayTimeout, "unknown-outcome", detail).with(object{"outcome": "unknown"}).write(w)
	}
}

// linkWriter drops the rest of a response once its link is cut.
type linkWriter struct {
	http.ResponseWriter
	link       context.Context
	hasStarted bool
}

func (w *linkWriter) WriteHeader(status int) {
	if w.link.Err() == nil {
		w.hasStarted = true
		w.ResponseWriter.WriteHeader(status)
	}
}

func (w *linkWriter) Write(data []byte) (int, error) {
	if err := w.link.Err(); err != nil {
		return 0, err
	}
	return w.ResponseWriter.Write(data)
}

func (w *linkWriter) Flush() {
	if flusher, isBuffered := w.ResponseWriter.(http.Flusher); isBuffered && w.hasStarted {
		flusher.Flush()
	}
}
