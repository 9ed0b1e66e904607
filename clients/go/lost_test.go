package oarlock

import (
	"errors"
	"strings"
	"testing"
	"time"
)

func TestLossHasTheReasonOfAForceRelease(t *testing.T) {
	gone := rejects(problem(typeLeaseGone, 410).with(fields{"how": "forced", "reason": "job: stuck"}))
	for _, isFoundByRenewal := range []bool{true, false} {
		node := newNode(t, healthy)
		err := newClient(t, node.endpoint).Do(ctx, "a", func(lock *Lock) error {
			node.set(func(*received) responder { return gone })
			if isFoundByRenewal {
				lock.held.renewAndCheck()
			}
			return errorf(ErrUnreachable, "nested failure")
		}, TTL(time.Hour))
		wants(t, err, ErrLost, "force-released: job: stuck")
		var lost *LostError
		if !errors.As(err, &lost) || lost.Reason != "job: stuck" || lost.How != "forced" || lost.Lock != "a" {
			t.Fatalf("%+v", lost)
		}
		if strings.Count(err.Error(), errorPrefix) != 1 {
			t.Fatalf("want one prefix: %v", err)
		}
	}
}

func TestZeroLockBehavesLikeAReleasedOne(t *testing.T) {
	for _, lock := range []*Lock{nil, {}} {
		wants(t, lock.Err(), ErrReleased, "never acquired")
		if lock.Context().Err() == nil || lock.Token() != 0 || len(lock.Tokens()) != 0 || lock.LeaseID() != "" ||
			lock.Wanted() != nil || lock.Remaining() != 0 || lock.Release(ctx) != nil {
			t.Fatal("it appears to be held")
		}
	}
}
