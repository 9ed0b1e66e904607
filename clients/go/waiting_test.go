package oarlock

import (
	"context"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// newQueue starts a node whose lock is held. stream handles the requests that wait.
func newQueue(t testing.TB, stream func(*node) responder) *node {
	queue := newNode(t, healthy)
	queue.set(func(request *received) responder {
		switch {
		case request.isStream():
			return stream(queue)
		case request.path == "/v1/locks/a":
			return rejects(heldByB)
		}
		return healthy(request)
	})
	return queue
}

func queuedForever(node *node) responder { return node.queues(placeOne) }

func TestWaitFailsOverWithTheSameRequestID(t *testing.T) {
	withEscalation(t, []float64{0.3, 3, 10}, func(t testing.TB, streamIdle time.Duration) {
		nodes := []*node{
			newQueue(t, func(*node) responder { return streams("queued", placeOne.with(fields{"position": 2})) }),
			newQueue(t, func(node *node) responder { return node.queues(placeOne.with(fields{"position": 1})) }),
			newQueue(t, func(*node) responder { return nil }),
			newQueue(t, func(*node) responder { return cut }),
			newQueue(t, func(*node) responder { return streams("refused", problem("shutting-down", 503)) }),
			newQueue(t, func(*node) responder { return streams("granted", grant(30_000)) }),
		}
		var endpoints []string
		for _, node := range nodes {
			endpoints = append(endpoints, node.endpoint)
		}
		client := newClient(t, endpoints...)
		client.nodes.streamIdle = streamIdle
		var positions []int
		lock := mustLock(t, client, Wait(time.Minute), OnWait(func(place Place) {
			if place.Lock != "a" || place.Reason != "held by b" {
				t.Errorf("%+v", place)
			}
			positions = append(positions, place.Position)
		}))
		if lock.Token() != 7 {
			t.Fatal(lock.Token())
		}
		if len(positions) > 2 || len(positions) > 0 && positions[0] != 2 {
			t.Fatalf("the places come in order: %v", positions)
		}
		for _, node := range nodes {
			requests := node.requests("POST", "/locks/")
			if len(requests) == 0 || requests[0].body["grace_ms"] != 20_000.0 {
				t.Fatalf("each node keeps the place long enough: %v", requests)
			}
		}
		if ids := requestIDs(nodes...); len(ids) != 1 {
			t.Fatalf("the place belongs to one id, and not %v", ids)
		}
	})
}

func TestWaitTimeoutIsReportedWithoutARelease(t *testing.T) {
	over := problem(typeWaitTimeout, 409).with(fields{"lock": "a", "why": fields{"text": "held by b"}})
	node := newQueue(t, func(*node) responder { return streams("refused", over) })
	_, err := newClient(t, node.endpoint).Lock(ctx, "a", Wait(time.Second))
	wants(t, err, ErrWaitTimeout, "held by b")
	wants(t, err, ErrHeld, "")
	if len(node.requests("DELETE", "")) > 0 {
		t.Fatal("there was nothing to give back")
	}
}

func TestCancelledWaitLeavesTheQueue(t *testing.T) {
	node := newQueue(t, queuedForever)
	program, stop := context.WithCancel(ctx)
	_, err := newClient(t, node.endpoint).Lock(
		program, "a", Wait(Forever), OnWait(func(Place) { stop() }))
	wants(t, err, context.Canceled, "was canceled")
	eventually(t, "it leaves", func() bool { return len(node.requests("DELETE", queuedID)) == 1 })
}

func TestPanicInACallbackLeavesTheQueue(t *testing.T) {
	node := newQueue(t, queuedForever)
	func() {
		defer func() {
			if recover() == nil {
				t.Error("the panic of the callback reaches the program")
			}
		}()
		_, _ = newClient(t, node.endpoint).Lock(ctx, "a", Wait(Forever), OnWait(func(Place) { panic("oops") }))
	}()
	eventually(t, "it leaves", func() bool { return len(node.requests("DELETE", queuedID)) == 1 })
}

func TestGrantDuringCancellationIsReleased(t *testing.T) {
	for _, options := range [][]LockOption{nil, {Wait(time.Minute)}} {
		requests, resume := make(chan struct{}), make(chan struct{})
		var once sync.Once
		node := newNode(t, func(request *received) responder {
			if request.method == "POST" {
				once.Do(func() { close(requests) })
				<-resume
			}
			return healthy(request)
		})
		program, stop := context.WithCancel(ctx)
		go func() {
			<-requests
			stop()
			time.AfterFunc(50*time.Millisecond, func() { close(resume) })
		}()
		_, err := newClient(t, node.endpoint).Lock(program, "a", options...)
		wants(t, err, context.Canceled, "")
		eventually(t, "it is given back", func() bool { return len(node.requests("DELETE", grantedID)) > 0 })
		if ids := requestIDs(node); len(ids) != 1 {
			t.Fatalf("the client asks what became of its request, and not for another lock: %v", ids)
		}
	}
}

// If the caller cancels while a request is in flight, its response is never read. The request may
// have acquired the lock or joined the queue.
func TestCancelledRequestInFlightIsUndone(t *testing.T) {
	for want, handler := range map[string]responder{
		grantedID: streams("granted", grant(30_000)), queuedID: streams("queued", placeOne),
	} {
		program, stop := context.WithCancel(ctx)
		var count int32
		node := newNode(t, func(request *received) responder {
			switch {
			case request.method != "POST":
				return healthy(request)
			case atomic.AddInt32(&count, 1) > 1:
				return handler
			}
			stop()
			return nil
		})
		_, err := newClient(t, node.endpoint).Lock(program, "a", Wait(time.Minute))
		wants(t, err, context.Canceled, "")
		eventually(t, "it is given back", func() bool { return len(node.requests("DELETE", want)) == 1 })
	}
}

func TestGrantWithALostResponseIsReleased(t *testing.T) {
	withEscalation(t, []float64{0.5, 5}, func(t testing.TB, timeout time.Duration) {
		var count int32
		node := newNode(t, func(request *received) responder {
			if request.method == "POST" && atomic.AddInt32(&count, 1) == 1 {
				return nil
			}
			return healthy(request)
		})
		client := newClient(t, node.endpoint)
		client.timeout = timeout
		_, err := client.Lock(ctx, "a", Wait(time.Millisecond))
		wants(t, err, ErrUnknown, "")
		eventually(t, "it is given back", func() bool { return len(node.requests("DELETE", grantedID)) == 1 })
	})
}

func TestPlainWaitFailsOverFromAHungNode(t *testing.T) {
	noStreams := func(request *received) responder {
		if request.isStream() {
			return rejects(problem("quota-exceeded", 429))
		}
		return nil
	}
	hung, good := newNode(t, noStreams), newNode(t, healthy)
	client := newClient(t, hung.endpoint, good.endpoint)
	client.nodes.streamIdle = 300 * time.Millisecond
	mustLock(t, client, Wait(Forever))
	if ids := requestIDs(hung, good); len(ids) != 1 {
		t.Fatalf("the place belongs to one id, and not %v", ids)
	}
}

func TestPlainWaitStaysOpenUntilAnotherNodeResponds(t *testing.T) {
	withEscalation(t, []float64{0.2, 2, 10}, func(t testing.TB, idle time.Duration) {
		var isClosed, wasClosedEarly atomic.Bool
		plain := func(_ http.ResponseWriter, request *http.Request) {
			<-request.Context().Done()
			isClosed.Store(true)
		}
		retry := func(response http.ResponseWriter, request *http.Request) {
			wasClosedEarly.Store(isClosed.Load())
			streams("granted", grant(30_000))(response, request)
		}
		node := scripted(t, rejects(problem("quota-exceeded", 429)), plain, retry)
		client := newClient(t, node.endpoint, newNode(t, hung).endpoint)
		client.nodes.streamIdle, client.nodes.hedgeDelay = idle, idle
		mustLock(t, client, Wait(Forever))
		if wasClosedEarly.Load() {
			t.Fatal("the waiter had no connection while the other node hung")
		}
		eventually(t, "the old request is closed", isClosed.Load)
	})
}

func TestGrantAfterARejectionIsReleased(t *testing.T) {
	withEscalation(t, []float64{0.1, 1, 5}, func(t testing.TB, hedgeDelay time.Duration) {
		rejection := make(chan struct{})
		late := newNode(t, func(request *received) responder {
			if request.method == "POST" {
				<-rejection
			}
			return healthy(request)
		})
		busy := newNode(t, func(request *received) responder {
			if request.method == "POST" {
				return rejects(problem("quota-exceeded", 429))
			}
			return healthy(request)
		})
		client := newClient(t, late.endpoint, busy.endpoint)
		client.nodes.hedgeDelay = hedgeDelay
		_, err := client.Lock(ctx, "a")
		close(rejection)
		if err == nil {
			t.Fatal("it was refused")
		}
		eventually(t, "it is given back", func() bool {
			return len(busy.requests("DELETE", grantedID))+len(late.requests("DELETE", grantedID)) > 0
		})
	})
}

// grantsDuring returns a node that grants the lock with this TTL while OnWait blocks, and that
// OnWait option. A second request is granted with token 8.
func grantsDuring(t testing.TB, ttl time.Duration, busy func(*node)) (*node, LockOption) {
	called := make(chan struct{})
	var count int32
	node := newQueue(t, func(*node) responder {
		if atomic.AddInt32(&count, 1) > 1 {
			return streams("granted", grant(ttl.Milliseconds()).with(fields{"token": 8}))
		}
		return func(response http.ResponseWriter, request *http.Request) {
			streams("queued", placeOne)(response, request)
			response.(http.Flusher).Flush()
			<-called
			streams("granted", grant(ttl.Milliseconds()))(response, request)
		}
	})
	return node, OnWait(func(Place) {
		close(called)
		busy(node)
	})
}

func TestLockIsRenewedWhileOnWaitBlocks(t *testing.T) {
	withEscalation(t, []float64{3, 24}, func(t testing.TB, ttl time.Duration) {
		node, onWait := grantsDuring(t, ttl, func(node *node) {
			eventually(t, "it is renewed for longer than its TTL", func() bool {
				renewals := node.requests("POST", "renew")
				return len(renewals) > 0 && time.Since(renewals[0].at) > ttl
			})
		})
		lock := mustLock(t, newClient(t, node.endpoint), Wait(time.Minute), TTL(ttl), onWait)
		if lock.Token() != 7 || lock.Err() != nil {
			t.Fatal(lock.Token(), lock.Err())
		}
	})
}

func TestLockLostWhileOnWaitBlocksIsRequestedAgain(t *testing.T) {
	withEscalation(t, []float64{3, 24}, func(t testing.TB, ttl time.Duration) {
		var client *Client
		node, onWait := grantsDuring(t, ttl, func(node *node) {
			handler := node.handler
			eventually(t, "it is granted", func() bool { return !client.nodes.scheduler.isEmpty() })
			node.set(forceReleased)
			eventually(t, "it is lost", func() bool { return client.nodes.scheduler.isEmpty() })
			node.set(handler)
		})
		client = newClient(t, node.endpoint)
		err := client.Do(ctx, "a", func(lock *Lock) error {
			if lock.Token() != 8 || lock.Err() != nil {
				t.Fatalf("the work began under a lock that was lost: %d, %v", lock.Token(), lock.Err())
			}
			if len(node.requests("DELETE", "leases")) == 0 {
				t.Fatal("the lost lease was not released, and could have blocked the second request")
			}
			return nil
		}, Wait(time.Minute), TTL(ttl), onWait)
		if err != nil {
			t.Fatal(err)
		}
	})
}
