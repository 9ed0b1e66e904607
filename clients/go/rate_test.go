package oarlock

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"
)

// The conformance suite has the cases that all clients share.

func limited(retryAfter time.Duration) responder {
	return rejects(problem("quota-exceeded", 429).with(fields{"retry_after_ms": retryAfter.Milliseconds()}))
}

// scripted starts a node that sends these responses, and is healthy afterwards.
func scripted(t testing.TB, responses ...responder) *node {
	var count atomic.Int32
	return newNode(t, func(request *received) responder {
		if index := int(count.Add(1)) - 1; index < len(responses) {
			return responses[index]
		}
		return healthy(request)
	})
}

func TestRateRejectionIsReturnedAtTheDeadlineOfTheContext(t *testing.T) {
	withEscalation(t, []float64{0.6, 3, 15}, func(t testing.TB, limit time.Duration) {
		node := newNode(t, func(*received) responder { return limited(time.Millisecond) })
		client, began := newClient(t, node.endpoint), time.Now()
		short, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		var rejection *Refused
		if _, err := client.Inspect(short, "a"); !errors.As(err, &rejection) || rejection.Type != "quota-exceeded" {
			t.Fatalf("got `%v`; want the rate rejection", err)
		}
		if took := time.Since(began); took < limit/2 || took > 2*limit {
			t.Fatalf("took %v; want about %v", took, limit)
		}
	})
}

func TestRateLimitedCallIsCanceledWithoutAnotherRequest(t *testing.T) {
	for name, call := range map[string]func(context.Context, *Client) (any, error){
		"lock":    func(ctx context.Context, c *Client) (any, error) { return c.Lock(ctx, "a") },
		"wait":    func(ctx context.Context, c *Client) (any, error) { return c.Campaign(ctx, "a") },
		"inspect": func(ctx context.Context, c *Client) (any, error) { return c.Inspect(ctx, "a") },
	} {
		node := scripted(t, limited(retryAfterMax))
		client := newClient(t, node.endpoint)
		// An attempt that has finished records here that a node has responded.
		client.nodes.isOutOfDescriptors.Store(true)
		canceled, cancel := context.WithCancel(ctx)
		result := make(chan error)
		go func(call func(context.Context, *Client) (any, error)) {
			_, err := call(canceled, client)
			result <- err
		}(call)
		eventually(t, "it is rejected", func() bool { return !client.nodes.isOutOfDescriptors.Load() })
		cancel()
		wants(t, <-result, context.Canceled, "")
		if count := len(node.requests("POST", "")) + len(node.requests("GET", "")); count != 1 {
			t.Fatal(name, count)
		}
	}
}

func TestRetryAfterNeedsTheMarkerAndIsBounded(t *testing.T) {
	if _, isRateLimited := retryAfter(parseRejection([]byte(`{"status":429}`))); isRateLimited {
		t.Fatal("a 429 without the marker is final")
	}
	if delay, _ := retryAfter(parseRejection([]byte(`{"status":429,"retry_after_ms":1e18}`))); delay != retryAfterMax {
		t.Fatal(delay)
	}
}
