package oarlock

import (
	"context"
	"errors"
	"reflect"
	"strings"
	"testing"
	"time"
)

// withHolder grants every lock, and reports a holder that holds `a`, waits for `b` and freezes `c`.
func withHolder(request *received) responder {
	if request.method != "GET" {
		return healthy(request)
	}
	return sends(200, "application/json", fields{
		"leases": []fields{{"lock": "a"}, {"lock": "c", "freeze": "c"}}, "waiting": []fields{{"lock": "b"}}})
}

func TestInheritedNameAppliesOnlyToLocksOfItsHolder(t *testing.T) {
	t.Setenv("OARLOCK_AS", "run 7")
	node := newNode(t, withHolder)
	for lock, want := range map[string]any{"a": "run 7", "b": "run 7", "c": nil, "d": nil} {
		err := newClient(t, node.endpoint).Do(ctx, lock, func(*Lock) error { return nil })
		if err != nil || node.requests("POST", "/locks/"+lock)[0].body["as"] != want {
			t.Fatal(lock, err)
		}
	}
}

func TestDefaultOwnerOmitsTheUserWithAFixedToken(t *testing.T) {
	t.Setenv("USER", "anna")
	for token, want := range map[string]string{"": "anna@", "oarkey1-a": "@"} {
		t.Setenv("OARLOCK_ACCESS_TOKEN", token)
		node := newNode(t, healthy)
		mustLock(t, newClient(t, node.endpoint))
		if owner := node.requests("POST", "/locks/a")[0].body["owner"].(string); !strings.HasPrefix(owner, want) {
			t.Fatal(owner)
		}
	}
}

func TestOptionOverridesItsEnvironmentVariable(t *testing.T) {
	node := newNode(t, withHolder)
	for _, one := range []struct {
		as, owner string
		options   []LockOption
		sent      fields
	}{
		{"run 7", "", []LockOption{Held()}, fields{"as": "run 7", "inside": true, "held": true}},
		{"run 7\r\n", "anna", nil, fields{"as": "run 7", "inside": true, "owner": "anna"}},
		{"run 7", "anna", []LockOption{Unnamed()}, fields{"owner": "anna"}},
		{"run 7", "anna", []LockOption{As("b"), Owner("ben")}, fields{"as": "b", "inside": true, "owner": "ben"}},
	} {
		t.Setenv("OARLOCK_AS", one.as)
		t.Setenv("OARLOCK_OWNER", one.owner)
		mustLock(t, newClient(t, node.endpoint), one.options...)
		requests := node.requests("POST", "/v1/locks/a")
		found := fields{}
		for _, name := range []string{"as", "inside", "held", "owner"} {
			if value, ok := requests[len(requests)-1].body[name]; ok {
				found[name] = value
			}
		}
		if !reflect.DeepEqual(found, one.sent) {
			t.Fatalf("sent %v, and should have sent %v", found, one.sent)
		}
	}
}

func TestInvalidHolderArgumentsAreRejectedLocally(t *testing.T) {
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	_, err := client.Lock(ctx, "a", As(""))
	wants(t, err, ErrSettings, "empty")
	_, err = client.Lock(ctx, "a", Held())
	wants(t, err, ErrSettings, "OARLOCK_AS")
	_, err = client.Holder("").ReleaseAll(ctx)
	wants(t, err, ErrSettings, "OARLOCK_AS")
	_, err = client.Holder("b").Acquire(ctx, "a", 367*24*time.Hour)
	wants(t, err, ErrSettings, "TTL")
	_, err = client.Holder("b").Renew(ctx, Renewal{TTL: -1})
	wants(t, err, ErrSettings, "TTL")
	_, err = client.Holder("b").Release(ctx, "")
	wants(t, err, ErrSettings, "empty")
	if node.connected() > 0 {
		t.Fatal("nothing was to be sent")
	}
}

func TestLongWaitOfANamedHolderIsResentBeforeItTimesOut(t *testing.T) {
	defer func(usual time.Duration) { resendAfter = usual }(resendAfter)
	resendAfter = 200 * time.Millisecond
	node := newNode(t, nil)
	node.set(func(*received) responder {
		if len(requestIDs(node)) < 3 {
			return node.queues(placeOne)
		}
		return streams("granted", grant(0))
	})
	got, err := newClient(t, node.endpoint).Holder("b").Acquire(ctx, "a", Forever, Wait(Forever))
	if err != nil || *got != (Grant{Lock: "a", Token: 7}) {
		t.Fatal(got, err)
	}
	for _, request := range node.requests("POST", "") {
		if ttl, ok := request.body["ttl_ms"]; !ok || ttl != nil || request.body["wait_ms"] != 3_600_000.0 {
			t.Fatalf("sent %v", request.body)
		}
	}
}

func TestCancelledNamedAcquireReleasesNothing(t *testing.T) {
	node := newNode(t, nil)
	node.set(func(*received) responder { return node.queues(placeOne) })
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	holder := newClient(t, node.endpoint).Holder("b")
	_, err := holder.Acquire(waiting, "a", time.Hour, Wait(time.Hour), OnWait(func(Place) { cancel() }))
	wants(t, err, context.Canceled, "gave up")
	if len(node.requests("DELETE", "")) > 0 {
		t.Fatal("the lease may be that of an earlier job")
	}
}

func TestReleaseAndNewTTLAreSentOnce(t *testing.T) {
	node := newNode(t, func(*received) responder { return cut })
	holder := newClient(t, node.endpoint).Holder("b")
	_, err := holder.ReleaseAll(ctx)
	wants(t, err, ErrUnknown, "lost")
	_, err = holder.Renew(ctx, Renewal{TTL: time.Hour})
	wants(t, err, ErrUnknown, "lost")
	if count := len(node.requests("POST", "")); count != 2 {
		t.Fatal(count, "requests")
	}
}

func TestRejectionListsHolderNames(t *testing.T) {
	named := fields{nameKey: "b"}
	holders := []fields{{"owner": "b", "metadata": named}, {"owner": "ben", "metadata": named}, {"owner": "c"}}
	node := newNode(t, func(*received) responder {
		return rejects(problem(typeNotHeld, 409).with(fields{"holders": holders}))
	})
	_, err := newClient(t, node.endpoint).Lock(ctx, "a", As("d"), Held())
	var rejection *Refused
	if !errors.Is(err, ErrNotHeld) || errors.Is(err, ErrHeld) || !errors.As(err, &rejection) {
		t.Fatal(err)
	}
	if owners := rejection.Owners(); !reflect.DeepEqual(owners, []string{"b", "b (ben)", "c"}) {
		t.Fatal(owners)
	}
}
