package oarlock

import (
	"strings"
	"testing"
	"time"
)

// survivors has the ways in which the last of three nodes fails, with the errors that they cause.
var survivors = []struct {
	respond responder
	kind    error
	text    string
}{
	{nil, ErrUnknown, "may have lost its quorum"},
	{rejects(problem("no-leader", 503)), ErrUnreachable, "no reachable node has a leader with a quorum"},
}

func TestFailedCallNamesLostQuorum(t *testing.T) {
	withEscalation(t, []float64{0.3, 3, 10}, func(t testing.TB, timeout time.Duration) {
		for _, survivor := range survivors {
			respond := survivor.respond
			node := newNode(t, func(*received) responder { return respond })
			client := newClient(t, node.endpoint, refusing(t), refusing(t))
			client.timeout = timeout
			_, err := client.Lock(ctx, "a")
			wants(t, err, survivor.kind, survivor.text)
		}
	})
}

func TestFailedCallShowsReasonOfStartingNode(t *testing.T) {
	starting := rejects(problem("not-ready", 503).with(fields{"starting": true, "detail": "waiting to bootstrap"}))
	withEscalation(t, []float64{0.3, 3, 10}, func(t testing.TB, timeout time.Duration) {
		node := newNode(t, func(*received) responder { return starting })
		for _, call := range []func(*Client) error{
			func(client *Client) error { _, err := client.Lock(ctx, "a"); return err },
			func(client *Client) error { _, err := client.Inspect(ctx, "a"); return err },
			func(client *Client) error { _, err := client.Status(ctx); return err },
		} {
			client := newClient(t, refusing(t), node.endpoint, refusing(t))
			client.timeout = timeout
			err := call(client)
			wants(t, err, ErrUnreachable, "waiting to bootstrap")
			if strings.Contains(err.Error(), "check the endpoints") {
				t.Fatalf("the advice does not apply: %v", err)
			}
		}
	})
}

func TestLostLockNamesLostQuorum(t *testing.T) {
	withEscalation(t, []float64{1, 4, 15}, func(t testing.TB, ttl time.Duration) {
		for _, survivor := range survivors {
			respond, node := survivor.respond, newNode(t, healthy)
			lock, err := newClient(t, node.endpoint, refusing(t), refusing(t)).Lock(ctx, "a", TTL(ttl))
			if err != nil {
				t.Fatal(err)
			}
			node.set(func(*received) responder { return respond })
			eventually(t, "the lock is lost", func() bool { return lock.Err() != nil })
			wants(t, lock.Err(), ErrLost, survivor.text)
		}
	})
}
