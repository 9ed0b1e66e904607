package oarlock_test

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"oarlock"
)

// freeze freezes the lock named after the test, and returns the lease id of the freeze.
func freeze(t *testing.T) string {
	t.Helper()
	body := `{"name": "` + t.Name() + `", "owner": "anna", "reason": "migration", "for_ms": 600000}`
	response, err := http.Post("http://"+realEndpoint(t)+"/v1/freezes", "application/json", strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	var frozen struct {
		LeaseID string `json:"lease_id"`
	}
	if err := json.NewDecoder(response.Body).Decode(&frozen); err != nil || frozen.LeaseID == "" {
		t.Fatal(response.Status, err)
	}
	return frozen.LeaseID
}

// lockAndRelease acquires and releases the lock named after the test.
func lockAndRelease(t *testing.T, client *oarlock.Client, options ...oarlock.LockOption) error {
	t.Helper()
	nothing := func(*oarlock.Lock) error { return nil }
	return client.Do(context.Background(), t.Name(), nothing, options...)
}

func TestFreezeBlocksRequestsThatDoNotBypassIt(t *testing.T) {
	client := realClient(t)
	leaseID := freeze(t)
	var rejection *oarlock.Refused
	err := lockAndRelease(t, client)
	if !errors.Is(err, oarlock.ErrHeld) || !errors.As(err, &rejection) || rejection.Type != "frozen" {
		t.Fatal(err)
	}
	if found := rejection.Freezes; len(found) != 1 || found[0].Owner != "anna" || found[0].Reason != "migration" {
		t.Fatalf("%+v", found)
	}
	if found := state(t, client).Freezes; len(found) != 1 || found[0].Name != t.Name() {
		t.Fatalf("%+v", found)
	}
	for _, option := range []oarlock.LockOption{oarlock.Under(leaseID), oarlock.Override("a test")} {
		if err := lockAndRelease(t, client, option); err != nil {
			t.Fatal(err)
		}
	}
}

func TestOlderBuildIsRejectedAfterANewerOne(t *testing.T) {
	client := realClient(t)
	if err := lockAndRelease(t, client, oarlock.Build(7)); err != nil {
		t.Fatal(err)
	}
	var rejection *oarlock.Refused
	err := lockAndRelease(t, client, oarlock.Build(6), oarlock.Wait(time.Minute))
	if !errors.As(err, &rejection) || rejection.Type != "superseded" || !strings.Contains(rejection.Detail, "build 7") {
		t.Fatal(err)
	}
	if newest := state(t, client).NewestBuild; newest == nil || *newest != 7 {
		t.Fatal(newest)
	}
	if err := lockAndRelease(t, client, oarlock.Build(6), oarlock.Override("a test")); err != nil {
		t.Fatal(err)
	}
}

func TestAnyAcquiresTheFirstFreeLock(t *testing.T) {
	client, ctx := realClient(t), context.Background()
	claims := []oarlock.Claim{{Name: t.Name() + "/one"}, {Name: t.Name() + "/two"}}
	var locks []*oarlock.Lock
	for _, claim := range claims {
		lock, err := client.Locks(ctx, claims, oarlock.Any())
		if err != nil {
			t.Fatal(err)
		}
		if tokens := lock.Tokens(); len(tokens) != 1 || tokens[claim.Name] != lock.Token() {
			t.Fatal(tokens)
		}
		locks = append(locks, lock)
	}
	// The second lock is released first.
	next, err := client.Locks(ctx, claims, oarlock.Any(), oarlock.Wait(time.Minute), oarlock.OnWait(func(oarlock.Place) {
		_ = locks[1].Release(ctx)
	}))
	if err != nil || next.Tokens()[claims[1].Name] == 0 {
		t.Fatal(err)
	}
	for _, lock := range []*oarlock.Lock{locks[0], next} {
		if err := lock.Release(ctx); err != nil {
			t.Fatal(err)
		}
	}
}

func TestHolderSeesItsWaiters(t *testing.T) {
	client := realClient(t)
	lock := take(t, client, oarlock.TTL(15*time.Second))
	waiting, stop := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, _ = client.Lock(waiting, t.Name(), oarlock.Wait(time.Hour), oarlock.Owner("ben"), oarlock.Reason("a fix"),
			oarlock.Build(8))
	}()
	for ends := time.Now().Add(time.Minute); lock.Wanted() == nil; time.Sleep(10 * time.Millisecond) {
		if time.Now().After(ends) {
			t.Fatal("no renewal told of the waiter")
		}
	}
	wanted := lock.Wanted()
	if wanted.Waiting != 1 || wanted.First.Owner != "ben" || wanted.First.Metadata["reason"] != "a fix" ||
		*wanted.NewestBuild != 8 {
		t.Fatalf("%+v", wanted)
	}
	stop()
	<-ended
}

func TestMaxHoldReportsTheLossBeforeTheNextGrant(t *testing.T) {
	client := realClient(t)
	var lock *oarlock.Lock
	oarlock.WithEscalation(t, []float64{2, 20}, func(t testing.TB, maxHold time.Duration) {
		lock = take(t, client, oarlock.MaxHold(maxHold))
	})
	take(t, client, oarlock.Wait(time.Minute))
	if err := lock.Err(); !errors.Is(err, oarlock.ErrLost) || !strings.Contains(err.Error(), "maximum hold time") {
		t.Fatal(err)
	}
}

func TestMinHoldOutlastsTheRelease(t *testing.T) {
	client := realClient(t)
	if err := lockAndRelease(t, client, oarlock.MinHold(time.Hour)); err != nil {
		t.Fatal(err)
	}
	if err := lockAndRelease(t, client); !errors.Is(err, oarlock.ErrHeld) {
		t.Fatal(err)
	}
}

func TestHigherPriorityIsServedFirst(t *testing.T) {
	client, ctx := realClient(t), context.Background()
	first := take(t, client)
	order := make(chan int, 2)
	for length, priority := range []int{0, 5} {
		go func(priority int) {
			_ = client.Do(ctx, t.Name(), func(*oarlock.Lock) error {
				order <- priority
				return nil
			}, oarlock.Wait(time.Minute), oarlock.Priority(priority))
		}(priority)
		untilQueued(t, client, length+1)
	}
	if err := first.Release(ctx); err != nil {
		t.Fatal(err)
	}
	if one, two := <-order, <-order; one != 5 || two != 0 {
		t.Fatalf("%d came before %d", one, two)
	}
}

func TestAnyTwoOfAPoolAreAcquiredAtomically(t *testing.T) {
	ctx, client := context.Background(), realClient(t)
	pool := []oarlock.Claim{{Name: t.Name() + "/1"}, {Name: t.Name() + "/2"}, {Name: t.Name() + "/3"}}
	two, err := client.Locks(ctx, pool, oarlock.AnyOf(2))
	if err != nil || len(two.Tokens()) != 2 {
		t.Fatal(err)
	}
	defer two.Release(ctx)
	if _, err := client.Locks(ctx, pool, oarlock.AnyOf(2)); !errors.Is(err, oarlock.ErrHeld) {
		t.Fatal(err)
	}
}
