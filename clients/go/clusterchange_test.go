package oarlock

import (
	"context"
	"errors"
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

func (c *recordedCall) fail(endpoint, address string, mismatch *clusterMismatch) {
	one := c.start(endpoint, 0)
	one.address.Store(address)
	one.err = &attemptError{mismatch: mismatch}
	c.record(ctx, one)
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
		"unread response":    {func(c *recordedCall) { c.start(literal, -testTimeout).hasResponse.Store(true) }, false},
		"short call":         {func(c *recordedCall) { c.timeout = 2 * time.Hour }, false},
		"refused connection": {func(c *recordedCall) { c.fail(literal, "", nil); rejectAll(c) }, false},
		"third cluster":      {func(c *recordedCall) { c.fail(literal, literal, &clusterMismatch{ownID, thirdID}); rejectAll(c) }, false},
		"untried endpoint":   {func(c *recordedCall) { delete(c.streak.addresses, literal) }, false},
		"restore meanwhile":  {func(c *recordedCall) { c.binding.id = thirdID }, false},
		"old lookup":         {func(c *recordedCall) { c.lookUp(2*time.Hour, nil, "127.0.0.2") }, false},
		"failed lookup":      {func(c *recordedCall) { c.lookUp(0, errors.New("timeout"), "127.0.0.2") }, false},
		"moved name":         {func(c *recordedCall) { c.lookUp(0, nil, "127.0.0.3") }, false},
		"dead address":       {func(c *recordedCall) { c.lookUp(0, nil, "127.0.0.2", "127.0.0.3") }, false},
		"dead IPv6 address":  {func(c *recordedCall) { c.lookUp(0, nil, "::1", "127.0.0.2") }, true},
	} {
		client := boundToOwn(newClient(t, literal, named))
		call := &recordedCall{clusterCall: client.newCall(client.nodes.bindings.current())}
		call.streak.since = time.Now().Add(-time.Hour)
		call.lookUp(0, nil, "127.0.0.2")
		rejectAll(call)
		test.then(call)

		call.changeClusterIfReplaced(call.attempts)

		if isChanged := currentID(client) == otherID; isChanged != test.isChanged {
			t.Errorf("%s: changed: %v", name, isChanged)
		}
	}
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
