package oarlock

import (
	"testing"
	"time"
)

func nothing(*Lock) error { return nil }

func TestOnceRequestsAMinHoldAndNoNameOrWait(t *testing.T) {
	t.Setenv("OARLOCK_AS", "all machines")
	node := newNode(t, healthy)
	if ran, err := newClient(t, node.endpoint).Once(ctx, "a", 10*time.Minute, nothing); !ran || err != nil {
		t.Fatal(ran, err)
	}
	body := node.requests("POST", "/v1/locks/a")[0].body
	if body["min_hold_ms"] != 540_000.0 || body["as"] != nil || body["wait_ms"] != nil {
		t.Fatalf("sent %v", body)
	}
}

func TestOnceSkipsOnlyWhenItsOwnLockIsHeld(t *testing.T) {
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	_, err := client.Once(ctx, "a", time.Hour, func(*Lock) error { return &Refused{Type: typeHeld} })
	wants(t, err, ErrHeld, typeHeld)
	node.set(func(*received) responder { return rejects(heldByB) })
	if ran, err := client.Once(ctx, "a", time.Hour, nothing); ran || err != nil {
		t.Fatal(ran, err)
	}
	node.set(func(*received) responder { return rejects(problem(typeFrozen, 409)) })
	_, err = client.Once(ctx, "a", time.Hour, nothing)
	wants(t, err, ErrHeld, typeFrozen)
}

func TestOnceRejectsOptionsThatAllowMultipleRuns(t *testing.T) {
	client := newClient(t, refusing(t))
	for _, option := range []LockOption{Wait(time.Hour), As("b"), MinHold(time.Second), Shared(), Permits(1, 2)} {
		_, err := client.Once(ctx, "a", time.Hour, nothing, option)
		wants(t, err, ErrSettings, "Once takes none")
	}
	_, err := client.Once(ctx, "a", 0, nothing)
	wants(t, err, ErrSettings, "tick")
}
