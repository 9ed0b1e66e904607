package oarlock

import (
	"context"
	"errors"
	"os/exec"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestInheritedNameIsOneRequestThatListsEnclosingLeases(t *testing.T) {
	t.Setenv("OARLOCK_AS", "run 7")
	t.Setenv("OARLOCK_ENCLOSING_LEASES", "1e\n2e")
	node := newNode(t, healthy)
	mustLock(t, newClient(t, node.endpoint))
	sent := node.requests("POST", "/locks/")
	if len(node.requests("GET", "")) > 0 || len(sent) != 1 || !reflect.DeepEqual(sent[0].body["enclosing"], []any{"1e", "2e"}) {
		t.Fatalf("sent %v", sent)
	}
}

func TestJoinedLockReservesTimeToStopBeforeMaxHoldOfHolder(t *testing.T) {
	node := newNode(t, func(request *received) responder {
		if strings.Contains(request.path, "renew") {
			return sends(200, "application/json", grant(300_000))
		}
		return sends(200, "application/json", grant(1))
	})
	// The 300 s that remain, minus a third of the TTL.
	left := mustLock(t, newClient(t, node.endpoint), As("b"), TTL(10*time.Minute)).Remaining()
	if left <= 0 || left >= 100*time.Second {
		t.Fatal(left)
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

func TestDefaultOwnerUsesTheAccountWithoutVariables(t *testing.T) {
	for _, variable := range []string{"USER", "USERNAME", "LOGNAME"} {
		t.Setenv(variable, "")
	}
	account, err := exec.Command("id", "-un").Output()
	if err != nil {
		t.Fatal(err)
	}
	node := newNode(t, healthy)
	mustLock(t, newClient(t, node.endpoint))
	owner := node.requests("POST", "/locks/a")[0].body["owner"].(string)
	if !strings.HasPrefix(owner, strings.TrimSpace(string(account))+"@") {
		t.Fatal(owner)
	}
}

func TestOptionOverridesItsEnvironmentVariable(t *testing.T) {
	node := newNode(t, healthy)
	for _, one := range []struct {
		as, owner string
		options   []LockOption
		sent      fields
	}{
		{"run 7", "", []LockOption{Held()}, fields{"as": "run 7", "inside": true, "held": true}},
		{"run 7\r\n", "anna", nil, fields{"as": "run 7", "inside": true, "inherited": true, "owner": "anna"}},
		{"run 7", "anna", []LockOption{Unnamed()}, fields{"owner": "anna"}},
		{"run 7", "anna", []LockOption{As("b"), Owner("ben")}, fields{"as": "b", "inside": true, "owner": "ben"}},
	} {
		t.Setenv("OARLOCK_AS", one.as)
		t.Setenv("OARLOCK_OWNER", one.owner)
		mustLock(t, newClient(t, node.endpoint), one.options...)
		requests := node.requests("POST", "/v1/locks/a")
		found := fields{}
		for _, name := range []string{"as", "inside", "inherited", "held", "owner"} {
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

func TestUnlimitedWaitOfANamedHolderIsOneRequest(t *testing.T) {
	node := newNode(t, func(*received) responder { return streams("granted", grant(3_600_000)) })
	got, err := newClient(t, node.endpoint).Holder("b").Acquire(ctx, "a", Forever, Wait(Forever))
	if err != nil || *got != (Grant{Lock: "a", Token: 7}) {
		t.Fatal(got, err)
	}
	for _, request := range node.requests("POST", "") {
		if ttl, ok := request.body["ttl_ms"]; !ok || ttl != nil || request.body["wait_ms"] != float64(requestWaitMax.Milliseconds()) {
			t.Fatalf("sent %v", request.body)
		}
	}
}

func TestNewLongWaitIsRejectedAtAQuota(t *testing.T) {
	node := newNode(t, func(*received) responder { return rejects(problem("quota-exceeded", 429)) })
	_, err := newClient(t, node.endpoint).Holder("b").Acquire(ctx, "a", time.Hour, Wait(Forever))
	if !isAtQuota(err) {
		t.Fatal(err)
	}
}

func TestCancelledNamedAcquireReleasesNothing(t *testing.T) {
	node := newNode(t, nil)
	node.set(func(*received) responder { return node.queues(placeOne) })
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	holder := newClient(t, node.endpoint).Holder("b")
	_, err := holder.Acquire(waiting, "a", time.Hour, Wait(time.Hour), OnWait(func(Place) { cancel() }))
	wants(t, err, context.Canceled, "was canceled")
	if len(node.requests("DELETE", "")) > 0 {
		t.Fatal("the lease may be that of an earlier job")
	}
}

func TestReleaseAndNewTTLAreRetriedWithSameRequestID(t *testing.T) {
	var count atomic.Int32
	node := newNode(t, func(*received) responder {
		if count.Add(1)%3 != 0 {
			return rejects(problem("timeout", 504).with(fields{"outcome": "unknown"}))
		}
		return sends(200, "application/json", fields{"released": []fields{}, "leases": []fields{}})
	})
	holder := newClient(t, node.endpoint).Holder("b")
	if _, err := holder.ReleaseAll(ctx); err != nil {
		t.Fatal(err)
	}
	if _, err := holder.Renew(ctx, Renewal{TTL: time.Hour}); err != nil {
		t.Fatal(err)
	}
	ids := map[any]bool{}
	for _, request := range node.requests("POST", "") {
		ids[request.body["request_id"]] = true
	}
	if len(ids) != 2 || ids[nil] {
		t.Fatalf("want one id per call, got %v", ids)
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

func TestCampaignIgnoresInheritedHolderName(t *testing.T) {
	t.Setenv("OARLOCK_AS", "run 7")
	node := newNode(t, healthy)
	lock, err := newClient(t, node.endpoint).Campaign(ctx, "a")
	if err != nil {
		t.Fatal(err)
	}
	defer lock.Release(ctx)
	if name, isSent := node.requests("POST", "/locks/a")[0].body["as"]; isSent {
		t.Fatalf("campaigned as %q", name)
	}
}
