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

			_, err := client.Lock(limited, "a", Wait(wait))

			wants(t, err, ErrLost, "before it could be used")
			if len(node.requests("DELETE", "leases")) == 0 {
				t.Fatal("the lost lease was not released")
			}
		})
	}
}
