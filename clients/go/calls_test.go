package oarlock

import (
	"context"
	"errors"
	"io"
	"log"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

var ctx = context.Background()

// recoveryMax is the time after the end of a fault within which requests must succeed.
const recoveryMax = 10 * time.Second

// quiet discards warnings. Many tests lose locks on purpose.
var quiet = log.New(io.Discard, "", 0)

func newClient(t testing.TB, endpoints ...string) *Client {
	t.Helper()
	client, err := New(Options{Endpoints: endpoints, ErrorLog: quiet, Timeout: testTimeout})
	if err != nil {
		t.Fatal(err)
	}
	// Mock nodes count their requests and connections. multiplex_test.go allows upgrades.
	client.nodes.callLane.upgradesAt, client.nodes.renewalLane.upgradesAt = forever, forever
	// Renewals and releases that continued could reach the node of a later test on the same port.
	t.Cleanup(func() { client.Close() })
	return client
}

func mustLock(t testing.TB, client *Client, options ...LockOption) *Lock {
	t.Helper()
	lock, err := client.Lock(ctx, "a", options...)
	if err != nil {
		t.Fatal(err)
	}
	return lock
}

// wants fails the test unless err matches kind and its message contains part.
func wants(t testing.TB, err, kind error, part string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), part) {
		t.Fatalf("got `%v`, and want `%v` with `%s`", err, kind, part)
	}
}

func requestIDs(nodes ...*node) map[any]int {
	ids := map[any]int{}
	for _, node := range nodes {
		for _, request := range node.requests("POST", "/locks/") {
			ids[request.body["request_id"]]++
		}
	}
	return ids
}

func TestHedgingDelayStaysBoundedDuringLongOutage(t *testing.T) {
	hedgeDelay := hedgeDelayFirst
	for attempt := 1; attempt <= 10_000; attempt++ {
		hedgeDelay = longer(hedgeDelay)
		if hedgeDelay < hedgeDelayFirst || hedgeDelay+backoffMax >= recoveryMax {
			t.Fatalf("the delay is %v after %d attempts", hedgeDelay, attempt)
		}
	}
}

func TestWriteIsNotRetriedJustBeforeTheDeadline(t *testing.T) {
	for name, change := range map[string]func(*Client) error{
		"lock": func(c *Client) error { _, err := c.Lock(ctx, "a"); return err },
		"wait": func(c *Client) error { _, err := c.Lock(ctx, "a", Wait(time.Millisecond)); return err },
		"once": func(c *Client) error { _, err := c.ForceRelease(ctx, "a", Force{All: true, Reason: "r"}); return err },
	} {
		t.Run(name, func(t *testing.T) {
			withEscalation(t, []float64{1, 4, 15}, func(t testing.TB, timeout time.Duration) {
				var count atomic.Int32
				node := newNode(t, func(*received) responder {
					if count.Add(1) > 1 {
						return nil
					}
					time.Sleep(timeout * 6 / 10)
					return rejects(problem("no-leader", 503))
				})
				client := newClient(t, node.endpoint)
				client.timeout, client.nodes.lastAttempt, client.nodes.hedgeDelay = timeout, timeout, timeout
				wants(t, change(client), ErrUnreachable, "")
				if count.Load() != 1 {
					t.Fatalf("%d requests", count.Load())
				}
			})
		})
	}
}

func TestShortTimeoutStillAllowsAFailover(t *testing.T) {
	client := newClient(t, refusing(t), newNode(t, healthy).endpoint)
	client.nodes.lastAttempt = 10 * testTimeout
	mustLock(t, client)
}

func TestNoAttemptStartsAfterTheCallHasEnded(t *testing.T) {
	node := newNode(t, healthy)
	ended, end := context.WithCancel(ctx)
	end()
	client := newClient(t, node.endpoint)
	late := client.nodes.newCall(ctx, newRequest("POST", "/v1/locks/a", "token", nil), testTimeout).newAttempt(node.endpoint)
	late.backoff = time.Second
	late.run(ended, ctx)
	if late.err == nil || node.connected() > 0 {
		t.Fatal("the node was asked")
	}
}

// A slow node responds to its copy with the lease that the confirmation has returned to the caller.
func TestLateCopyOfAConfirmedGrantIsNotReleased(t *testing.T) {
	arrived, returned, ended := make(chan struct{}), make(chan struct{}), make(chan struct{})
	arrive, end := sync.OnceFunc(func() { close(arrived) }), sync.OnceFunc(func() { close(ended) })
	slow := newNode(t, func(request *received) responder {
		arrive()
		<-returned
		defer end()
		return healthy(request)
	})
	good := newNode(t, func(request *received) responder {
		if <-arrived; request.method == "POST" && request.body["wait_ms"] == nil {
			return rejects(heldByB)
		}
		return healthy(request)
	})
	client := newClient(t, slow.endpoint, good.endpoint)
	client.nodes.hedgeDelay = 50 * time.Millisecond
	_, err := client.Lock(ctx, "a", TTL(time.Hour))
	close(returned)
	if err != nil {
		t.Fatal(err)
	}

	// A release would arrive during these round trips.
	<-ended
	for range 20 {
		_, _ = client.Inspect(ctx, "a")
	}
	if len(good.requests("DELETE", ""))+len(slow.requests("DELETE", "")) > 0 {
		t.Fatal("the client released the lock that its caller holds")
	}
}

func TestRejectionExposesTheProblemFields(t *testing.T) {
	node := newNode(t, func(*received) responder { return rejects(heldByB) })
	_, err := newClient(t, node.endpoint).Lock(ctx, "a")
	wants(t, err, ErrHeld, "held by b; pass Wait")
	var rejection *Refused
	if !errors.As(err, &rejection) || rejection.Type != typeHeld || rejection.Owners()[0] != "b" ||
		rejection.Fields["detail"] != typeHeld || errors.Is(err, ErrWaitTimeout) {
		t.Fatalf("%+v", rejection)
	}
	if count := len(node.requests("POST", "")); count != 1 {
		t.Fatalf("asked %d times", count)
	}
	node.set(func(*received) responder { return rejects(problem("forbidden", 403)) })
	_, err = newClient(t, node.endpoint).Lock(ctx, "a", Wait(time.Minute))
	if !errors.As(err, &rejection) || rejection.Type != "forbidden" || errors.Is(err, ErrHeld) {
		t.Fatal(err)
	}
}

func TestForeignServerIsReportedImmediately(t *testing.T) {
	page := sends(200, "text/html", "<html>Please log in</html>")
	portal := newNode(t, func(*received) responder { return page })
	_, err := newClient(t, portal.endpoint).Lock(ctx, "a")
	wants(t, err, ErrUnreachable, "not from an oarlock node")
	// One healthy node is enough.
	mustLock(t, newClient(t, portal.endpoint, newNode(t, healthy).endpoint))
}

func TestForeignServerDoesNotResolveAnAmbiguousAttempt(t *testing.T) {
	withEscalation(t, []float64{1, 10}, func(t testing.TB, timeout time.Duration) {
		portal := newNode(t, func(*received) responder { return sends(200, "text/html", "<html>Please log in</html>") })
		client := newClient(t, newNode(t, hung).endpoint, portal.endpoint)
		client.nodes.hedgeDelay, client.timeout = timeout/20, timeout
		_, err := client.Lock(ctx, "a")
		wants(t, err, ErrUnknown, "")
	})
}

func TestConnectionsAreReused(t *testing.T) {
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	for i := 0; i < 5; i++ {
		if err := mustLock(t, client).Release(ctx); err != nil {
			t.Fatal(err)
		}
	}
	if node.connected() != 1 {
		t.Fatalf("%d connections", node.connected())
	}
}

func TestAcquireWithAWaitSharesItsConnectionWithTheRelease(t *testing.T) {
	node := newNode(t, healthy)
	if err := mustLock(t, newClient(t, node.endpoint), Wait(time.Minute)).Release(ctx); err != nil {
		t.Fatal(err)
	}
	if node.connected() != 1 {
		t.Fatalf("%d connections", node.connected())
	}
}

func TestClosedIdleConnectionCausesNoError(t *testing.T) {
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	for i := 0; i < 5; i++ {
		if err := mustLock(t, client).Release(ctx); err != nil {
			t.Fatal(err)
		}
		node.CloseClientConnections()
	}
	if ids := requestIDs(node); len(ids) != 5 {
		t.Fatalf("five locks have five ids, and not %v", ids)
	}
}

func TestTokenIsNotSentInPlaintextToARemoteHost(t *testing.T) {
	node := newNode(t, healthy)
	_, port, _ := net.SplitHostPort(node.endpoint)
	for _, options := range []Options{
		// A remote IP address is detected before connecting, and a host name afterwards.
		{Endpoints: []string{node.endpoint}},
		{Endpoints: []string{"localhost:" + port}},
		{Endpoints: []string{node.endpoint}, Insecure: true},
	} {
		options.Token = "secret"
		client, err := New(options)
		if err != nil {
			t.Fatal(err)
		}
		client.nodes.settings.isLoopback = func(net.IP) bool { return false }
		_, err = client.Inspect(ctx, "a")
		if !options.Insecure {
			wants(t, err, ErrSettings, "OARLOCK_INSECURE")
		} else if err != nil {
			t.Fatal(err)
		}
	}
	if all := node.requests("GET", ""); len(all) != 1 || all[0].header.Get("Authorization") != "Bearer secret" {
		t.Fatalf("only the insecure client sends the token: %v", all)
	}
}
