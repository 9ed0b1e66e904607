package oarlock

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// nameServer replaces the lookups of a client, and counts them.
type nameServer struct {
	mutex   sync.Mutex
	respond lookupHandler
	lookups map[string]int
}

type lookupHandler func(ctx context.Context, host string) ([]string, error)

// newNamedClient returns a client with one endpoint per host name, all with the port of node.
func newNamedClient(t testing.TB, node *node, respond lookupHandler, hosts ...string) (*Client, *nameServer) {
	_, port, _ := net.SplitHostPort(node.endpoint)
	var endpoints []string
	for _, host := range hosts {
		endpoints = append(endpoints, net.JoinHostPort(host, port))
	}
	client := newClient(t, endpoints...)
	return client, serveNames(client, respond)
}

func serveNames(client *Client, respond lookupHandler) *nameServer {
	server := &nameServer{respond: respond, lookups: map[string]int{}}
	client.nodes.settings.lookUp = func(ctx context.Context, host string) ([]string, error) {
		server.mutex.Lock()
		server.lookups[host]++
		respond := server.respond
		server.mutex.Unlock()
		return respond(ctx, host)
	}
	return server
}

func (s *nameServer) set(respond lookupHandler) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.respond = respond
}

func (s *nameServer) count(host string) int {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.lookups[host]
}

// resolvesAfter resolves every name to address, unless the lookup is canceled within delay.
func resolvesAfter(delay time.Duration, address string) lookupHandler {
	return func(ctx context.Context, _ string) ([]string, error) {
		if !sleep(ctx, delay) {
			return nil, ctx.Err()
		}
		return []string{address}, nil
	}
}

var (
	resolves   = resolvesAfter(0, "127.0.0.1")
	hungLookup = resolvesAfter(time.Hour, "127.0.0.1")
)

func failedLookup(context.Context, string) ([]string, error) {
	return nil, errors.New("server misbehaving")
}

// callKinds has one call for each way in which the client sends a request.
var callKinds = map[string]func(*Client) error{
	"acquire": func(c *Client) error { _, err := c.Lock(ctx, "a"); return err },
	"wait":    func(c *Client) error { _, err := c.Lock(ctx, "a", Wait(time.Millisecond)); return err },
	"status":  func(c *Client) error { _, err := c.Status(ctx); return err },
	"watch": func(c *Client) error {
		watcher, err := c.Watch(ctx, "a")
		if err == nil {
			watcher.Close()
		}
		return err
	},
}

func healthyWithStatus(request *received) responder {
	if request.path == "/v1/cluster" {
		return sends(200, "application/json", fields{"members": []fields{}})
	}
	return healthy(request)
}

// forEachCallKind runs a check for all kinds of call concurrently.
func forEachCallKind(t testing.TB, check func(call func(*Client) error) error) {
	t.Helper()
	failures := make(chan string, len(callKinds))
	for kind, call := range callKinds {
		go func() {
			failure := ""
			if err := check(call); err != nil {
				failure = kind + ": " + err.Error() + "\n"
			}
			failures <- failure
		}()
	}
	all := ""
	for range callKinds {
		all += <-failures
	}
	if all != "" {
		t.Fatal(all)
	}
}

func TestLookupThatOutlastsAnAttemptDoesNotFailTheCall(t *testing.T) {
	node := newNode(t, healthyWithStatus)
	forEachCallKind(t, func(call func(*Client) error) error {
		client, _ := newNamedClient(t, node, resolvesAfter(connectMax+time.Second, "127.0.0.1"), "a.test", "b.test")
		return call(client)
	})
}

func TestHungLookupDoesNotDelayOtherEndpoints(t *testing.T) {
	node := newNode(t, healthyWithStatus)
	withEscalation(t, []float64{1, 2, 2.9, 2.9, 2.9}, func(t testing.TB, limit time.Duration) {
		forEachCallKind(t, func(call func(*Client) error) error {
			client, _ := newNamedClient(t, node, func(ctx context.Context, host string) ([]string, error) {
				if host == "hung.test" {
					return hungLookup(ctx, host)
				}
				return resolves(ctx, host)
			}, "hung.test", "b.test")
			started := time.Now()
			if err := call(client); err != nil || time.Since(started) < limit {
				return err
			}
			return errors.New("the call waited for the hung lookup")
		})
	})
}

func TestCallWithoutAnAddressReportsTheLookup(t *testing.T) {
	node := newNode(t, healthy)
	for want, respond := range map[string]lookupHandler{
		"the DNS lookup of a.test failed: server misbehaving": failedLookup,
		"the DNS lookup of a.test has not finished":           hungLookup,
	} {
		withEscalation(t, []float64{0.3, 3, 15}, func(t testing.TB, timeout time.Duration) {
			forEachCallKind(t, func(call func(*Client) error) error {
				client, _ := newNamedClient(t, node, respond, "a.test", "b.test")
				client.timeout = timeout
				if err := call(client); !errors.Is(err, ErrUnreachable) || strings.Count(err.Error(), want) != 1 {
					return errors.New(sprintf("got `%v`, and want `%s`", err, want))
				}
				return nil
			})
		})
	}
}

func TestFailoverDuringADNSOutageUsesKeptAddresses(t *testing.T) {
	for _, outage := range []lookupHandler{failedLookup, hungLookup} {
		first, second := newNode(t, healthy), newNode(t, healthy)
		client := newClient(t,
			strings.Replace(first.endpoint, "127.0.0.1", "a.test", 1), strings.Replace(second.endpoint, "127.0.0.1", "b.test", 1))
		names := serveNames(client, resolves)
		lock := mustLock(t, client, TTL(time.Hour))
		eventually(t, "both names are looked up", func() bool { return names.count("a.test") > 0 && names.count("b.test") > 0 })

		names.set(outage)
		for _, failed := range []*node{first, second} {
			first.set(healthy)
			failed.set(func(*received) responder { return cut })
			if err := lock.held.renew(ctx, testTimeout, false); err != nil {
				t.Fatal(err)
			}
		}
	}
}

func TestConnectionsShareOneLookupPerName(t *testing.T) {
	client, names := newNamedClient(t, newNode(t, healthyWithStatus), resolves, "a.test")
	mustLock(t, client, TTL(time.Hour))
	names.set(hungLookup)
	before := names.count("a.test")
	for i := 0; i < 5; i++ {
		// Status dials for each request.
		if _, err := client.Status(ctx); err != nil {
			t.Fatal(err)
		}
	}
	if count := names.count("a.test") - before; count > 1 {
		t.Fatalf("%d lookups are running", count)
	}
}

func TestSlowLookupFindsANodeThatHasMoved(t *testing.T) {
	needsAddresses(t)
	client, nodes := newNamed(t, healthy, healthy)
	names := serveNames(client, resolvesAfter(0, "127.0.9.1"))
	mustLock(t, client, TTL(time.Hour))
	nodes[0].set(func(*received) responder { return cut })
	names.set(resolvesAfter(3*lookupWait, "127.0.9.2"))
	mustLock(t, client, TTL(time.Hour))
}

func TestOnlyTheProxyIsLookedUp(t *testing.T) {
	proxy := "http://me:s3%40cret@" + strings.Replace(newProxy(t, ""), "127.0.0.1", "proxy.test", 1)
	client, err := New(Options{Endpoints: []string{"a.test:1", "b.test:1"}, Proxy: proxy, Timeout: testTimeout})
	if err != nil {
		t.Fatal(err)
	}
	names := serveNames(client, resolves)
	if _, err := client.Inspect(ctx, "a"); err != nil || names.count("a.test")+names.count("b.test") > 0 {
		t.Fatal(err, names.count("a.test"), names.count("b.test"))
	}
}

func TestOnlyNoSuchNameClearsTheKeptAddresses(t *testing.T) {
	for failure, isKept := range map[*net.DNSError]bool{
		{Err: "no such host", IsNotFound: true}:        false,
		{Err: "server misbehaving", IsTemporary: true}: true,
		{Err: "i/o timeout", IsTimeout: true}:          true,
	} {
		client := newClient(t, "a.test:1")
		resolver, names := client.nodes.resolver, serveNames(client, resolves)
		<-resolver.refresh("a.test").done

		names.set(func(context.Context, string) ([]string, error) { return nil, failure })
		<-resolver.refresh("a.test").done

		if resolver.hasAddress("a.test:1") != isKept {
			t.Errorf("%v: kept: %v", failure, !isKept)
		}
	}
}

func TestAcquireThatFailedDuringLookupIsNotSentAfterwards(t *testing.T) {
	var wasSent atomic.Bool
	node := newNode(t, func(request *received) responder {
		if request.path == "/v1/locks/a" {
			wasSent.Store(true)
		}
		return healthyWithStatus(request)
	})
	responds := make(chan struct{})
	client, _ := newNamedClient(t, node, func(context.Context, string) ([]string, error) {
		<-responds
		return []string{"127.0.0.1"}, nil
	}, "a.test")

	timeout := client.timeout
	client.timeout = 100 * time.Millisecond
	if _, err := client.Lock(ctx, "a"); !errors.Is(err, ErrUnreachable) {
		t.Fatalf("got %v, want ErrUnreachable", err)
	}

	// An attempt that still waited for the lookup would be sent before these calls have ended.
	client.timeout = timeout
	close(responds)
	for i := 0; i < 10; i++ {
		if _, err := client.Status(ctx); err != nil {
			t.Fatal(err)
		}
	}
	if wasSent.Load() {
		t.Fatal("the acquire was sent after its error had said that it was not applied")
	}
}
