package oarlock

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"
)

var changeReason = "the endpoints now belong to cluster " + otherID + ", not to cluster " + ownID

// changeTimeouts has the timeouts, in seconds, of the tests that wait for one to pass.
var changeTimeouts = []float64{0.5, 3, 15}

func TestClusterChangesAtTheTimeoutOfEveryKindOfCall(t *testing.T) {
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		first, second := newNode(t, inCluster(otherID, healthyWithStatus)), newNode(t, inCluster(otherID, healthyWithStatus))
		forEachCallKind(t, func(call func(*Client) error) error {
			client, _ := New(Options{Endpoints: []string{first.endpoint, second.endpoint}, ErrorLog: quiet, Timeout: timeout})
			started := time.Now()
			err := call(boundToOwn(client))
			if !errors.Is(err, ErrUnreachable) || unprefixed(err) != changeReason || time.Since(started) < timeout {
				return errors.New(sprintf("got `%v` after %v", err, time.Since(started)))
			}
			return call(client)
		})
	})
}

// recordedCall is a call that began an hour ago, and whose attempts a test supplies.
type recordedCall struct {
	*clusterCall
	attempts []*attempt
}

func (c *recordedCall) start(endpoint string, age time.Duration) *attempt {
	one := c.newAttempt(nil, endpoint)
	one.createdAt = one.createdAt.Add(-age)
	c.attempts = append(c.attempts, one)
	return one
}

// fail finishes an attempt of another call.
func (c *recordedCall) fail(endpoint, address string, mismatch *clusterMismatch) {
	one := c.newAttempt(nil, endpoint)
	one.address.Store(address)
	one.finish(nil, &attemptError{mismatch: mismatch})
}

func (c *recordedCall) interrupt(endpoint string, age time.Duration) {
	c.start(endpoint, age).finish(nil, &attemptError{isInterrupted: true})
}

func (c *recordedCall) lookUp(age time.Duration, err error, addresses ...string) {
	entry := c.nodes.resolver.entry("b.test")
	entry.addresses, entry.err, entry.finishedAt = addresses, err, time.Now().Add(-age)
}

func TestConditionsOfAClusterChange(t *testing.T) {
	const literal, named = "127.0.0.1:1", "b.test:1"
	foreign := &clusterMismatch{ownID, otherID}
	rejectAll := func(c *recordedCall) {
		c.fail(literal, literal, foreign)
		c.fail(named, "127.0.0.2:1", foreign)
	}
	for name, test := range map[string]struct {
		then      func(*recordedCall)
		isChanged bool
	}{
		"only rejections":    {func(*recordedCall) {}, true},
		"young attempt":      {func(c *recordedCall) { c.start(literal, -testTimeout) }, true},
		"silent attempt":     {func(c *recordedCall) { c.start(literal, time.Second) }, false},
		"early interruption": {func(c *recordedCall) { c.interrupt(literal, -testTimeout) }, true},
		"late interruption":  {func(c *recordedCall) { c.interrupt(literal, time.Second) }, false},
		"young streak":       {func(c *recordedCall) { c.binding.streak.since = time.Now() }, false},
		"short call":         {func(c *recordedCall) { c.startedAt = time.Now() }, false},
		"refused connection": {func(c *recordedCall) { c.fail(literal, "", nil); rejectAll(c) }, false},
		"third cluster":      {func(c *recordedCall) { c.fail(literal, literal, &clusterMismatch{ownID, thirdID}); rejectAll(c) }, false},
		"untried endpoint":   {func(c *recordedCall) { delete(c.binding.streak.addresses, literal) }, false},
		"restore meanwhile":  {func(c *recordedCall) { c.binding.id = thirdID }, false},
		"old lookup":         {func(c *recordedCall) { c.lookUp(2*time.Hour, nil, "127.0.0.2") }, false},
		"failed lookup":      {func(c *recordedCall) { c.lookUp(0, errors.New("timeout"), "127.0.0.2") }, false},
		"moved name":         {func(c *recordedCall) { c.lookUp(0, nil, "127.0.0.3") }, false},
		"dead address":       {func(c *recordedCall) { c.lookUp(0, nil, "127.0.0.2", "127.0.0.3") }, false},
		"dead IPv6 address":  {func(c *recordedCall) { c.lookUp(0, nil, "::1", "127.0.0.2") }, false},
		"dead IPv4 address":  {func(c *recordedCall) { c.fail(named, "[::1]:1", foreign); c.lookUp(0, nil, "::1", "127.0.0.3") }, false},
		"localhost":          {func(c *recordedCall) { c.fail(named, "127.0.0.1:1", foreign); c.lookUp(0, nil, "::1", "127.0.0.1") }, true},
	} {
		client := boundToOwn(newClient(t, literal, named))
		call := &recordedCall{clusterCall: client.newCall(client.nodes.bindings.current())}
		call.lookUp(0, nil, "127.0.0.2")
		rejectAll(call)
		call.startedAt = time.Now().Add(-time.Hour)
		call.binding.streak.since = call.startedAt
		test.then(call)

		call.changeClusterIfReplaced(call.attempts)

		if isChanged := currentID(client) == otherID; isChanged != test.isChanged {
			t.Errorf("%s: changed: %v", name, isChanged)
		}
	}
}

// rejectedWait starts a wait that is rejected until ctx is done, but is too young to change the cluster.
func rejectedWait(ctx context.Context, client *Client) {
	call := client.newCall(client.nodes.bindings.current())
	call.timeout = time.Hour
	go call.wait(ctx, newRequest("POST", "/v1/locks/a", "token", nil), func(queueEvent) {})
}

func TestCallThatNeverLeavesTheQueueChangesTheCluster(t *testing.T) {
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		node := newNode(t, inCluster(otherID, healthy))
		client := boundToOwn(newClient(t, node.endpoint))
		client.timeout = timeout
		// The budget has no free slot.
		client.nodes.budgets[classOrdinary] = make(semaphore)
		waiting, stop := context.WithCancel(ctx)
		defer stop()
		rejectedWait(waiting, client)

		_, err := client.Inspect(ctx, "a")

		wants(t, err, ErrUnreachable, changeReason)
	})
}

func TestResponseToAnotherCallPreventsAClusterChange(t *testing.T) {
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		node := newNode(t, func(request *received) responder {
			if request.path == "/v1/locks/own" {
				return inCluster(ownID, healthy)(request)
			}
			return inCluster(otherID, healthy)(request)
		})
		client := boundToOwn(newClient(t, node.endpoint))
		client.timeout = timeout
		var isOver atomic.Bool
		defer isOver.Store(true)
		go func() {
			for !isOver.Load() {
				_ = client.call(ctx, client.nodes.bindings.current(), newRequest("GET", "/v1/locks/own", "token", nil), &fields{})
			}
		}()

		_, err := client.Inspect(ctx, "a")

		wants(t, err, ErrUnreachable, foreignReason)
	})
}

func TestFixedClusterReturnsToItsIDAfterASecondRestore(t *testing.T) {
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		node := newNode(t, inCluster(otherID, healthy))
		client, _ := New(Options{Endpoints: []string{node.endpoint}, Cluster: thirdID, ErrorLog: quiet, Timeout: timeout})
		defer client.Close()

		// The client has followed the first restore, to ownID.
		_, err := boundToOwn(client).Inspect(ctx, "a")

		wants(t, err, ErrUnreachable, changeReason)
		if currentID(client) != thirdID {
			t.Fatal(currentID(client))
		}
	})
}

func TestRetriesReachEveryAddressOfARotatingName(t *testing.T) {
	needsAddresses(t)
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		foreign := inCluster(otherID, healthy)
		client, nodes := newNamed(t, foreign, foreign, foreign)
		addresses := []string{"127.0.9.1", "127.0.9.2", "127.0.9.3"}
		_, port, _ := net.SplitHostPort(nodes[0].endpoint)
		// Some containers have no IPv6.
		if probe, err := net.Listen("tcp", "[::1]:"+port); err == nil {
			probe.Close()
			nodes, addresses = append(nodes, newNodeAt(t, "[::1]:"+port, foreign)), append(addresses, "::1")
		}
		client.nodes.settings.lookUp = func(context.Context, string) ([]string, error) {
			addresses = append(append([]string{}, addresses[len(addresses)-1]), addresses[:len(addresses)-1]...)
			return addresses, nil
		}
		client.timeout = timeout

		_, err := boundToOwn(client).Inspect(ctx, "a")

		wants(t, err, ErrUnreachable, changeReason)
		for _, node := range nodes {
			if node.connected() == 0 {
				t.Fatal("no attempt has reached", node.endpoint)
			}
		}
	})
}

func TestCallWithAShortContextDoesNotChangeTheCluster(t *testing.T) {
	client := boundToOwn(newClient(t, newNode(t, inCluster(otherID, healthy)).endpoint))
	limited, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	if _, err := client.Inspect(limited, "a"); err == nil || currentID(client) != ownID {
		t.Fatal(err, currentID(client))
	}
}

func TestClusterChangeEndsEverythingThatBeganBeforeIt(t *testing.T) {
	var node *node
	node = newNode(t, inCluster(ownID, func(request *received) responder {
		if request.isStream() {
			return node.queues(placeOne)
		}
		if request.path == "/v1/locks/b" {
			return rejects(heldByB)
		}
		return healthy(request)
	}))
	client := newClient(t, node.endpoint)
	waiters := LimitWaits(client, 1)
	lock := mustLock(t, client, TTL(time.Hour))
	observer, err := client.Observe(ctx, "a")
	if err != nil {
		t.Fatal(err)
	}
	defer observer.Close()
	// One acquire waits in the cluster's queue, and the other in the process.
	results := make(chan error, 2)
	for i := 0; i < cap(results); i++ {
		go func() {
			_, err := client.Campaign(ctx, "b")
			results <- err
		}()
	}
	eventually(t, "both acquires wait", func() bool { return waiters() == 2 && len(node.requests("POST", "/b")) >= 2 })

	client.nodes.bindings.current().changeCluster(clusterMismatch{ownID, otherID}, otherID)

	wants(t, lock.Err(), ErrLost, changeReason)
	<-lock.Context().Done()
	wants(t, lock.Release(ctx), ErrLost, changeReason)
	for i := 0; i < cap(results); i++ {
		if err := <-results; errors.Is(err, ErrUnknown) {
			wants(t, err, ErrUnknown, changeReason)
		} else {
			wants(t, err, ErrUnreachable, changeReason)
		}
	}
	_, err = observer.Next()
	wants(t, err, ErrUnreachable, changeReason)
	_, err = observer.Next()
	wants(t, err, context.Canceled, changeReason)
	for _, request := range append(node.requests("GET", ""), node.requests("POST", "")...) {
		if request.header.Get(clusterHeader) == otherID {
			t.Fatal("a request has the new ID:", request.path)
		}
	}
	if len(node.requests("DELETE", "")) > 0 {
		t.Fatal("a lease was released")
	}
}

func TestFixedClusterFailsOnlyTheCall(t *testing.T) {
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		node := newNode(t, inCluster(ownID, healthy))
		client, _ := New(Options{Endpoints: []string{node.endpoint}, Cluster: ownID, ErrorLog: quiet, Timeout: timeout})
		defer client.Close()
		lock := mustLock(t, client, TTL(time.Hour))
		node.set(inCluster(otherID, healthy))

		_, err := client.Campaign(ctx, "b")

		wants(t, err, ErrUnreachable, changeReason)
		if lock.Err() != nil || currentID(client) != ownID {
			t.Fatal(lock.Err(), currentID(client))
		}
	})
}

func TestNameWithTwoForeignAddressesChangesTheCluster(t *testing.T) {
	needsAddresses(t)
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		client, _ := newNamed(t, inCluster(otherID, healthy), inCluster(otherID, healthy))
		client.timeout = timeout
		_, err := boundToOwn(client).Inspect(ctx, "a")
		wants(t, err, ErrUnreachable, changeReason)
	})
}

func TestKeptAddressDoesNotChangeTheCluster(t *testing.T) {
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		node := newNode(t, inCluster(ownID, healthy))
		client, names := newNamedClient(t, node, resolves, "a.test")
		mustLock(t, client, TTL(time.Hour))
		names.set(failedLookup)
		node.set(inCluster(otherID, healthy))
		client.timeout = timeout

		_, err := client.Inspect(ctx, "a")

		wants(t, err, ErrUnreachable, foreignReason)
		if currentID(client) != ownID {
			t.Fatal(currentID(client))
		}
	})
}
