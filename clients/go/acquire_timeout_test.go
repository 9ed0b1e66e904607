package oarlock

import (
	"context"
	"testing"
	"time"
)

func TestAcquireEndsIfEveryGrantIsLostBeforeUse(t *testing.T) {
	for _, wait := range []time.Duration{0, 100 * time.Millisecond} {
		withEscalation(t, []float64{0.5, 5, 20}, func(t testing.TB, timeout time.Duration) {
			node := newNode(t, func(request *received) responder {
				// Grants and renewals succeed, but leave no time to use the lock.
				late := *request
				late.ttlMs = 0
				return healthy(&late)
			})
			client := newClient(t, node.endpoint)
			client.timeout = timeout
			limited, cancel := context.WithTimeout(ctx, 3*timeout)
			defer cancel()

			started := time.Now()
			_, err := client.Lock(limited, "a", Wait(wait))

			wants(t, err, ErrLost, "no renewal")
			if elapsed := time.Since(started); elapsed < wait+timeout {
				t.Fatalf("the acquire ended after only %v", elapsed)
			}
			grants, releases := node.requests("POST", "locks"), node.requests("DELETE", "leases")
			if len(releases) < len(grants) {
				t.Fatalf("%d of %d lost leases were released", len(releases), len(grants))
			}
		})
	}
}

func TestAcquireIsRetriedAfterOnWaitOutlastsWaitAndTimeout(t *testing.T) {
	withEscalation(t, []float64{0.5, 3, 12}, func(t testing.TB, limit time.Duration) {
		node, onWait := grantsDuring(t, limit, func(node *node) {
			started, handler := time.Now(), node.handler
			node.set(forceReleased)
			eventually(t, "the lease, the wait and the timeout have ended", func() bool {
				return time.Since(started) > 2*limit
			})
			node.set(handler)
		})
		client := newClient(t, node.endpoint)
		client.timeout = limit

		lock := mustLock(t, client, Wait(limit), TTL(limit), onWait)

		if lock.Token() != 8 {
			t.Fatalf("got token %d instead of the second grant", lock.Token())
		}
	})
}
