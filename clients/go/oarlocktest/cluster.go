// Package oarlocktest provides clusters for the tests of applications that use oarlock.
//
// NewFake returns an in-memory cluster that needs no binary and no socket. Start runs a real one.
// Both have the same controls, and both give the application a real *oarlock.Client:
//
//	cluster := oarlocktest.NewFake(t)
//	cluster.Hold("billing/invoices", "another host")
//	err := sendInvoices(ctx, cluster.Client()) // errors.Is(err, oarlock.ErrHeld)
package oarlocktest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"testing"
	"time"

	"oarlock"
	"oarlock/internal/seam"
)

const (
	// holdTTL is the TTL of the locks of Hold, which nothing renews.
	holdTTL = 24 * time.Hour
	// controlTimeout limits the requests of the controls. It is generous, for slow hosts.
	controlTimeout = time.Minute
)

// Cluster is a fake or real cluster that lasts until the end of a test. Its methods are safe to call
// from any goroutine, and mark the test as failed if they cannot do their job.
type Cluster struct {
	t        testing.TB
	endpoint string
	client   *oarlock.Client
	// gateway is nil for a real cluster.
	gateway *gateway
	// The controls use these two, which bypass the gateway and its outages.
	control   *oarlock.Client
	transport http.RoundTripper
}

// newCluster connects to a fake through its gateway or, if that is nil, to a node over the network.
func newCluster(t testing.TB, endpoint string, gateway *gateway) *Cluster {
	t.Helper()
	c := &Cluster{t: t, endpoint: endpoint, gateway: gateway}
	if gateway == nil {
		c.transport = &http.Transport{DisableKeepAlives: true}
		c.control = c.newClient(nil, controlTimeout)
	} else {
		c.transport = handlerTransport{gateway.fake}
		c.control = c.newClient(c.transport, controlTimeout)
	}
	c.client = c.ClientWithTimeout(0)
	return c
}

func (c *Cluster) newClient(transport http.RoundTripper, timeout time.Duration) *oarlock.Client {
	c.t.Helper()
	client, err := seam.NewClient(c.endpoint, transport, timeout)
	if err != nil {
		c.t.Fatalf("oarlocktest: %v", err)
	}
	c.t.Cleanup(func() { seam.StopRenewals(client) })
	return client.(*oarlock.Client)
}

// Client returns a client of the cluster. It ignores all OARLOCK_ variables and logs nothing. Its
// locks are no longer renewed after the test.
func (c *Cluster) Client() *oarlock.Client { return c.client }

// ClientWithTimeout returns a new client like that of Client, with this value of Options.Timeout.
func (c *Cluster) ClientWithTimeout(timeout time.Duration) *oarlock.Client {
	c.t.Helper()
	if c.gateway == nil {
		return c.newClient(nil, timeout)
	}
	return c.newClient(handlerTransport{c.gateway}, timeout)
}

// Hold makes another owner hold a lock exclusively, until release is called. The lock must be free.
func (c *Cluster) Hold(name, owner string) (release func()) {
	c.t.Helper()
	var granted struct {
		LeaseID string `json:"lease_id"`
	}
	path := &url.URL{Path: "/v1/locks/" + name}
	acquire := map[string]any{"owner": owner, "ttl_ms": holdTTL.Milliseconds()}
	if err := c.send(http.MethodPost, path.EscapedPath(), acquire, &granted); err != nil {
		c.t.Errorf("oarlocktest: cannot hold lock `%s`: %v", name, err)
		return func() {}
	}
	return func() {
		c.t.Helper()
		if err := c.send(http.MethodDelete, "/v1/leases/"+granted.LeaseID, struct{}{}, new(any)); err != nil {
			c.t.Errorf("oarlocktest: cannot release lock `%s`: %v", name, err)
		}
	}
}

// Lose force-releases a lock, without a lock-delay. When it returns, every *oarlock.Lock of this
// process on that name is lost: its context is done, and Err returns a *oarlock.LostError with this
// reason. During an outage, the holders notice nothing. The lock must be held.
func (c *Cluster) Lose(name, reason string) {
	c.t.Helper()
	tokens, err := c.control.ForceRelease(context.Background(), name, oarlock.Force{Reason: reason, All: true, LockDelay: -1})
	switch {
	case err != nil:
		c.t.Errorf("oarlocktest: cannot force-release lock `%s`: %v", name, err)
	case len(tokens) == 0:
		c.t.Errorf("oarlocktest: cannot force-release lock `%s`, because it is not held", name)
	}
	if c.gateway == nil || !c.gateway.hasOutage() {
		seam.RenewNow(name)
	}
}

// Held returns the owners of all held locks, by lock name.
func (c *Cluster) Held() map[string][]string {
	c.t.Helper()
	locks, err := c.control.List(context.Background(), "")
	if err != nil {
		c.t.Errorf("oarlocktest: cannot list the locks: %v", err)
	}
	held := map[string][]string{}
	for i, lock := range locks {
		if lock.Held {
			held[lock.Lock] = locks[i].Owners()
		}
	}
	return held
}

// send makes a request without the client, so that the client does not count the lock as its own.
func (c *Cluster) send(method, path string, body, into any) error {
	ctx, cancel := context.WithTimeout(context.Background(), controlTimeout)
	defer cancel()
	encoded, err := json.Marshal(body)
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, method, "http://"+c.endpoint+path, bytes.NewReader(encoded))
	if err != nil {
		return err
	}
	response, err := c.transport.RoundTrip(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("status %d: %s", response.StatusCode, text)
	}
	return json.Unmarshal(text, into)
}
