package oarlock

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"runtime"
	"testing"
	"time"
)

// hung never responds.
func hung(*received) responder { return nil }

func needsAddresses(t *testing.T) {
	t.Helper()
	if runtime.GOOS != "linux" {
		t.Skip("this system has one loopback address")
	}
}

// newNamed starts one node per handler, and returns a client whose only endpoint resolves to all of
// them.
func newNamed(t testing.TB, handlers ...func(*received) responder) (*Client, []*node) {
	t.Helper()
	var nodes []*node
	port := "0"
	for i, handler := range handlers {
		nodes = append(nodes, newNodeAt(t, fmt.Sprintf("127.0.9.%d:%s", i+1, port), handler))
		_, port, _ = net.SplitHostPort(nodes[0].endpoint)
	}
	client := newClient(t, "nodes.test:"+port)
	client.nodes.settings.lookUp = resolvesTo(len(nodes))
	return client, nodes
}

// resolvesTo resolves every host name to count loopback addresses.
func resolvesTo(count int) func(context.Context, string) ([]string, error) {
	return func(context.Context, string) ([]string, error) {
		var found []string
		for i := 1; i <= count; i++ {
			found = append(found, fmt.Sprintf("127.0.9.%d", i))
		}
		return found, nil
	}
}

func wantsAcquires(t testing.TB, nodes []*node, counts ...int) {
	t.Helper()
	for i, node := range nodes {
		if count := len(node.requests("POST", "/locks/")); count != counts[i] {
			t.Fatalf("node %d was asked %d times, and not %d", i+1, count, counts[i])
		}
	}
}

func TestHungAddressFailsOverToTheNext(t *testing.T) {
	needsAddresses(t)
	withEscalation(t, []float64{0.1, 1, 5}, func(t testing.TB, hedgeDelay time.Duration) {
		client, nodes := newNamed(t, hung, hung, healthy)
		client.nodes.hedgeDelay = hedgeDelay
		mustLock(t, client)
		wantsAcquires(t, nodes, 1, 1, 1)
		// Later calls start at the healthy address.
		mustLock(t, client)
		wantsAcquires(t, nodes, 1, 1, 2)
	})
}

func TestLeaderlessNodeFailsOverToTheNextAddress(t *testing.T) {
	needsAddresses(t)
	client, nodes := newNamed(t, func(*received) responder { return rejects(problem("no-leader", 503)) }, healthy)
	mustLock(t, client)
	wantsAcquires(t, nodes, 1, 1)
}

func TestWaitFailsOverToTheNextAddress(t *testing.T) {
	needsAddresses(t)
	withEscalation(t, []float64{0.1, 1, 5}, func(t testing.TB, hedgeDelay time.Duration) {
		client, nodes := newNamed(t, hung, healthy)
		client.nodes.hedgeDelay = hedgeDelay
		mustLock(t, client, Wait(time.Minute))
		wantsAcquires(t, nodes, 1, 1)
	})
}

func TestLockSurvivesAHungNodeWithPooledConnections(t *testing.T) {
	needsAddresses(t)
	withEscalation(t, []float64{3, 30}, func(t testing.TB, ttl time.Duration) {
		client, nodes := newNamed(t, healthy, healthy)
		results := make(chan error)
		// Fill the pool with idle connections.
		for i := 0; i < 8; i++ {
			go func() {
				_, err := client.Lock(ctx, "b")
				results <- err
			}()
		}
		for i := 0; i < 8; i++ {
			if err := <-results; err != nil {
				t.Fatal(err)
			}
		}
		lock := mustLock(t, client, TTL(ttl))
		nodes[0].set(hung)
		eventually(t, "it is renewed there", func() bool { return len(nodes[1].requests("POST", "renew")) > 0 })
		if err := lock.Err(); err != nil {
			t.Fatal(err)
		}
	})
}

func TestCertificateIsVerifiedAfterAnAddressFailover(t *testing.T) {
	needsAddresses(t)
	withEscalation(t, []float64{3, 20}, func(t testing.TB, timeout time.Duration) {
		cert, key := newCertificate(t)
		// The kernel accepts connections for this listener, but nothing ever reads them.
		silent := listens(t, "127.0.9.1:0")
		defer silent.Close()
		_, port, _ := net.SplitHostPort(silent.Addr().String())
		newSecureNodeAt(t, "127.0.9.2:"+port, cert, key, tls.NoClientCert)
		for name, isRight := range map[string]bool{"nodes.test": true, "others.test": false} {
			client, err := New(Options{Endpoints: []string{name + ":" + port}, CA: cert, Timeout: timeout})
			if err != nil {
				t.Fatal(err)
			}
			client.nodes.hedgeDelay = timeout / 30
			client.nodes.settings.lookUp = resolvesTo(2)
			if _, err = client.Inspect(ctx, "a"); !isRight {
				wants(t, err, ErrUnreachable, "x509")
			} else if err != nil {
				t.Fatal(err)
			}
		}
	})
}
