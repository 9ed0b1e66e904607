package oarlock

import (
	"context"
	"testing"
	"time"
)

func TestContextReportsItsCause(t *testing.T) {
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	released, lost := mustLock(t, client), mustLock(t, client, TTL(time.Second))
	if err := released.Release(ctx); err != nil {
		t.Fatal(err)
	}
	if cause := context.Cause(released.Context()); cause != ErrReleased {
		t.Fatal(cause)
	}
	node.set(forceReleased)
	work, cancel := context.WithCancel(lost.Context())
	defer cancel()
	<-work.Done()
	wants(t, context.Cause(work), ErrLost, "force-released")
}
