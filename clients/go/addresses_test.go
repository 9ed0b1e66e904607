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

// hung says nothing.
func hung(*received) reply { return nil }

func needsAddresses(t *testing.T) {
	t.Helper()
	if runtime.GOOS != "linux" {
		t.Skip("this system has one loopback address")
	}
}

// newNamed returns a client of one endpoint, whose name leads to a node for each answer.
func newNamed(t testing.TB, answers ...func(*received) reply) (*Client, []*node) {
	t.Helper()
	var nodes []*node
	port := "0"
	for i, answer := range answers {
		nodes = append(nodes, newNodeAt(t, fmt.Sprintf("127.0.9.%d:%s", i+1, port), answer))
		_, port, _ = net.SplitHostPort(nodes[0].endpoint)
	}
	client := newClient(t, "nodes.test:"+port)
	client.nodes.settings.lookUp = leadsTo(len(nodes))
	return client, nodes
}

// leadsTo resolves each name to so many addresses of this machine.
func leadsTo(count int) func(context.Context, string) ([]string, error) {
	return func(context.Context, string) ([]string, error) {
		var found []string
		for i := 1; i <= count; i++ {
			found = append(found, fmt.Sprintf("127.0.9.%d", i))
		}
		return found, nil
	}
}

func wantsAsked(t testing.TB, nodes []*node, counts ...int) {
	t.Helper()
	for i, node := range nodes {
		if count := len(node.asked("POST", "/locks/")); count != counts[i] {
			t.Fatalf("node %d was asked %d times, and not %d", i+1, count, counts[i])
		}
	}
}

func TestSilentTryIsFollowedByOneAtTheNextAddress(t *testing.T) {
	needsAddresses(t)
	patiently(t, []float64{0.1, 1, 5}, func(t testing.TB, patience time.Duration) {
		client, nodes := newNamed(t, hung, hung, healthy)
		client.nodes.patience = patience
		mustLock(t, client)
		wantsAsked(t, nodes, 1, 1, 1)
		// Later calls know it.
		mustLock(t, client)
		wantsAsked(t, nodes, 1, 1, 2)
	})
}

func TestNodeWithoutALeaderIsFollowedByTheNextAddress(t *testing.T) {
	needsAddresses(t)
	client, nodes := newNamed(t, func(*received) reply { return refuses(problem("no-leader", 503)) }, healthy)
	mustLock(t, client)
	wantsAsked(t, nodes, 1, 1)
}

func TestWaitGoesOnAtTheNextAddress(t *testing.T) {
	needsAddresses(t)
	patiently(t, []float64{0.1, 1, 5}, func(t testing.TB, patience time.Duration) {
		client, nodes := newNamed(t, hung, healthy)
		client.nodes.patience = patience
		mustLock(t, client, Wait(time.Minute))
		wantsAsked(t, nodes, 1, 1)
	})
}

func TestLockIsKeptWhileTheNodeOfItsConnectionsHangs(t *testing.T) {
	needsAddresses(t)
	patiently(t, []float64{3, 30}, func(t testing.TB, ttl time.Duration) {
		client, nodes := newNamed(t, healthy, healthy)
		taken := make(chan error)
		// Several connections are idle.
		for i := 0; i < 8; i++ {
			go func() {
				_, err := client.Lock(ctx, "b")
				taken <- err
			}()
		}
		for i := 0; i < 8; i++ {
			if err := <-taken; err != nil {
				t.Fatal(err)
			}
		}
		lock := mustLock(t, client, TTL(ttl))
		nodes[0].set(hung)
		eventually(t, "it is renewed there", func() bool { return len(nodes[1].asked("POST", "renew")) > 0 })
		if err := lock.Err(); err != nil {
			t.Fatal(err)
		}
	})
}

func TestNextAddressHasToShowACertificateForTheName(t *testing.T) {
	needsAddresses(t)
	patiently(t, []float64{3, 20}, func(t testing.TB, timeout time.Duration) {
		cert, key := newCertificate(t)
		// The system takes connections for a program that never looks at them.
		silent := listens(t, "127.0.9.1:0")
		defer silent.Close()
		_, port, _ := net.SplitHostPort(silent.Addr().String())
		newSecureNodeAt(t, "127.0.9.2:"+port, cert, key, tls.NoClientCert)
		for name, isRight := range map[string]bool{"nodes.test": true, "others.test": false} {
			client, err := New(Options{Endpoints: []string{name + ":" + port}, CA: cert, Timeout: timeout})
			if err != nil {
				t.Fatal(err)
			}
			client.nodes.patience = timeout / 30
			client.nodes.settings.lookUp = leadsTo(2)
			if _, err = client.Inspect(ctx, "a"); !isRight {
				wants(t, err, ErrUnreachable, "x509")
			} else if err != nil {
				t.Fatal(err)
			}
		}
	})
}
