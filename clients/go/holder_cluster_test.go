package oarlock_test

import (
	"context"
	"errors"
	"reflect"
	"testing"
	"time"

	"oarlock"
)

func TestJobsShareALockUntilTheLastReleasesIt(t *testing.T) {
	ctx, client := context.Background(), realClient(t)
	holder := client.Holder("run of " + t.Name())
	grant, err := holder.Acquire(ctx, t.Name(), 15*time.Minute, oarlock.Wait(time.Minute))
	if err != nil {
		t.Fatal(err)
	}
	if again, err := holder.Acquire(ctx, t.Name(), oarlock.Forever); err != nil || *again != *grant {
		t.Fatal(again, err)
	}
	inside := take(t, client, oarlock.As(holder.Name()), oarlock.Held())
	if err := inside.Release(ctx); err != nil || inside.Token() != grant.Token {
		t.Fatal(inside.Token(), err)
	}
	if owners := state(t, client).Owners(); !reflect.DeepEqual(owners, []string{holder.Name()}) {
		t.Fatal(owners)
	}
	has, err := holder.Renew(ctx, oarlock.Renewal{Lock: t.Name(), TTL: time.Hour})
	if err != nil || *has.TTLMs != 3_600_000 || !reflect.DeepEqual(has.Leases, []oarlock.Grant{*grant}) {
		t.Fatal(has, err)
	}
	for _, want := range [][]string{{t.Name()}, nil} {
		if locks, err := holder.ReleaseAll(ctx); err != nil || !reflect.DeepEqual(locks, want) {
			t.Fatal(locks, err)
		}
	}
	take(t, client)
}

func TestInheritedNameJoinsOnlyLocksOfItsHolder(t *testing.T) {
	t.Setenv("OARLOCK_AS", "run + "+t.Name())
	ctx, client := context.Background(), realClient(t)
	first := take(t, client)
	if _, err := client.Lock(ctx, t.Name()); !errors.Is(err, oarlock.ErrHeld) || first.Release(ctx) != nil {
		t.Fatal(err)
	}
	grant, err := client.Holder("").Acquire(ctx, t.Name(), time.Hour)
	if err != nil || take(t, client).Token() != grant.Token {
		t.Fatal(grant, err)
	}
}

func TestLaterJobDetectsAnExpiredHolder(t *testing.T) {
	ctx, client := context.Background(), realClient(t)
	holder := client.Holder("run of " + t.Name())
	if _, err := holder.Acquire(ctx, t.Name(), time.Hour); err != nil {
		t.Fatal(err)
	}
	if _, err := holder.Renew(ctx, oarlock.Renewal{TTL: 100 * time.Millisecond}); err != nil {
		t.Fatal(err)
	}
	take(t, client, oarlock.Wait(time.Minute), oarlock.Owner("ben"))
	if _, err := holder.Renew(ctx, oarlock.Renewal{}); !errors.Is(err, oarlock.ErrNotHeld) {
		t.Fatal(err)
	}
	_, err := client.Lock(ctx, t.Name(), oarlock.As(holder.Name()), oarlock.Held())
	var rejection *oarlock.Refused
	if !errors.Is(err, oarlock.ErrNotHeld) || !errors.As(err, &rejection) || rejection.Owners()[0] != "ben" {
		t.Fatal(err)
	}
}

func TestReleaseByNameRevokesJoinedLeases(t *testing.T) {
	ctx, client := context.Background(), realClient(t)
	holder := client.Holder("run of " + t.Name())
	lock := take(t, client, oarlock.As(holder.Name()), oarlock.TTL(15*time.Second))
	if ended, err := holder.Release(ctx, t.Name()); err != nil || !ended {
		t.Fatal(ended, err)
	}
	select {
	case <-lock.Context().Done():
	case <-time.After(time.Minute):
	}
	if err := lock.Release(ctx); !errors.Is(err, oarlock.ErrLost) {
		t.Fatal(err)
	}
}

func TestReleaseByNameEndsAWait(t *testing.T) {
	ctx, client := context.Background(), realClient(t)
	holder := client.Holder("run of " + t.Name())
	take(t, client)
	giveUp := oarlock.OnWait(func(oarlock.Place) { _, _ = holder.ReleaseAll(ctx) })
	_, err := holder.Acquire(ctx, t.Name(), time.Hour, oarlock.Wait(time.Minute), giveUp)
	var rejection *oarlock.Refused
	if !errors.As(err, &rejection) || rejection.How != "released" {
		t.Fatal(err)
	}
}

func TestInheritedNameJoinsEnclosingRunButNotParallelJob(t *testing.T) {
	name := "run of " + t.Name()
	outer := take(t, realClient(t), oarlock.As(name))
	t.Setenv("OARLOCK_AS", name)
	if _, err := realClient(t).Lock(context.Background(), t.Name()); !errors.Is(err, oarlock.ErrHeld) {
		t.Fatal(err)
	}
	t.Setenv("OARLOCK_ENCLOSING_LEASES", outer.LeaseID())
	if nested := take(t, realClient(t)); nested.Token() != outer.Token() {
		t.Fatal(nested.Token(), outer.Token())
	}
}
