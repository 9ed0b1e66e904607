package oarlock_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"oarlock"
	"oarlock/oarlocktest"
)

// shared is the real node of all tests. It starts on first use, and stops after the last test.
var shared struct {
	sync.Mutex
	server   *oarlocktest.Server
	cleanups []func()
}

// untilLastTest is a test whose cleanup functions run after the last test.
type untilLastTest struct{ *testing.T }

func (untilLastTest) Cleanup(cleanup func()) { shared.cleanups = append(shared.cleanups, cleanup) }

func TestMain(m *testing.M) {
	code := m.Run()
	for at := len(shared.cleanups) - 1; at >= 0; at-- {
		shared.cleanups[at]()
	}
	os.Exit(code)
}

// realEndpoint returns the address of the shared node.
func realEndpoint(t *testing.T) string {
	t.Helper()
	shared.Lock()
	defer shared.Unlock()
	if shared.server == nil {
		shared.server = oarlocktest.Start(untilLastTest{t})
	}
	return shared.server.Endpoint()
}

func realClient(t *testing.T) *oarlock.Client {
	t.Helper()
	client, err := oarlock.New(oarlock.Options{Endpoints: []string{realEndpoint(t)}, Timeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	return client
}

// take acquires the lock named after the test, and releases it when the test ends.
func take(t testing.TB, client *oarlock.Client, options ...oarlock.LockOption) *oarlock.Lock {
	t.Helper()
	lock, err := client.Lock(context.Background(), t.Name(), options...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = lock.Release(context.Background()) })
	return lock
}

func state(t testing.TB, client *oarlock.Client) *oarlock.LockState {
	t.Helper()
	state, err := client.Inspect(context.Background(), t.Name())
	if err != nil {
		t.Fatal(err)
	}
	return state
}

func untilQueued(t *testing.T, client *oarlock.Client, length int) {
	t.Helper()
	for ends := time.Now().Add(30 * time.Second); state(t, client).QueueLength != length; {
		if time.Now().After(ends) {
			t.Fatalf("the queue should have the length %d", length)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func TestLockIsRenewedBeyondItsTTLUntilReleased(t *testing.T) {
	client := realClient(t)
	// A slow host can cause a loss at any step, but no violation. A retry must not hide those.
	reportViolation := t.Errorf
	oarlock.WithEscalation(t, []float64{2, 8, 30}, func(t testing.TB, ttl time.Duration) {
		// Wait, because the lease of a lock that the previous round lost outlives the loss.
		lock := take(t, client, oarlock.TTL(ttl), oarlock.Wait(time.Minute),
			oarlock.Metadata(map[string]string{"run": "7"}))
		select {
		case <-lock.Context().Done():
			t.Fatal(lock.Err())
		case <-time.After(ttl * 3 / 2):
		}
		holders := state(t, client).Holders
		second, err := client.Lock(context.Background(), t.Name())
		if err == nil {
			defer second.Release(context.Background())
		}
		if lock.Err() != nil {
			t.Fatal(lock.Err())
		}
		if len(holders) != 1 || holders[0].Token != lock.Token() || holders[0].Metadata["run"] != "7" ||
			!strings.Contains(holders[0].Owner, fmt.Sprint(os.Getpid())) {
			reportViolation("unexpected holders: %+v", holders)
		}
		if !errors.Is(err, oarlock.ErrHeld) || !strings.Contains(err.Error(), "this process") {
			reportViolation("unexpected result of a second acquire: %v", err)
		}
		if err := lock.Release(context.Background()); err != nil {
			t.Fatal(err)
		}
		if state(t, client).Held {
			reportViolation("the lock is still held after its release")
		}
		if again := take(t, client); again.Token() <= lock.Token() {
			reportViolation("token %d follows token %d", again.Token(), lock.Token())
		}
	})
}

func TestWaiterReceivesItsPositionAndThenTheLock(t *testing.T) {
	client := realClient(t)
	first := take(t, client)
	second := take(t, client, oarlock.Wait(time.Minute), oarlock.OnWait(func(place oarlock.Place) {
		if place.Lock != t.Name() || place.Position != 1 || !strings.Contains(place.Reason, "held by") {
			t.Errorf("%+v", place)
		}
		if err := first.Release(context.Background()); err != nil {
			t.Error(err)
		}
	}))
	if second.Token() <= first.Token() || state(t, client).Holders[0].Token != second.Token() {
		t.Fatal("the second one holds it")
	}
}

func TestTimedOutOrCancelledWaitLeavesTheQueue(t *testing.T) {
	client := realClient(t)
	take(t, client)
	_, err := client.Lock(context.Background(), t.Name(), oarlock.Wait(200*time.Millisecond))
	if !errors.Is(err, oarlock.ErrWaitTimeout) || state(t, client).QueueLength != 0 {
		t.Fatal(err)
	}
	program, stop := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() {
		_, err := client.Lock(program, t.Name(), oarlock.Wait(oarlock.Forever))
		ended <- err
	}()
	untilQueued(t, client, 1)
	stop()
	// After a mere disconnect, the waiter would stay queued for its grace period.
	if err := <-ended; !errors.Is(err, context.Canceled) || state(t, client).QueueLength != 0 {
		t.Fatal(err)
	}
}

func TestForceReleaseReportsTheLossBeforeTheNextGrant(t *testing.T) {
	client := realClient(t)
	var lock *oarlock.Lock
	oarlock.WithEscalation(t, []float64{3, 20}, func(t testing.TB, ttl time.Duration) {
		lock = take(t, client, oarlock.TTL(ttl))
		force := oarlock.Force{Reason: "test", Token: lock.Token()}
		tokens, err := client.ForceRelease(context.Background(), t.Name(), force)
		if err != nil || len(tokens) != 1 || tokens[0] != lock.Token() {
			t.Fatal(tokens, err)
		}
	})
	take(t, client, oarlock.Wait(time.Minute))
	if err := lock.Err(); !errors.Is(err, oarlock.ErrLost) {
		t.Fatal(err)
	}
}

func TestMultiLockAcquireIsAtomic(t *testing.T) {
	client, ctx := realClient(t), context.Background()
	one, two := t.Name()+"/one", t.Name()+"/two"
	claims := []oarlock.Claim{{Name: one}, {Name: two, Shared: true}}
	alone, err := client.Lock(ctx, two)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := client.Locks(ctx, claims); !errors.Is(err, oarlock.ErrHeld) {
		t.Fatal(err)
	}
	var once sync.Once
	both, err := client.Locks(ctx, claims, oarlock.Wait(time.Minute), oarlock.OnWait(func(oarlock.Place) {
		once.Do(func() { _ = alone.Release(ctx) })
	}))
	if err != nil {
		t.Fatal(err)
	}
	if tokens := both.Tokens(); tokens[one] != both.Token() || tokens[two] != tokens[one]+1 {
		t.Fatal(tokens)
	}
	reader, err := client.Lock(ctx, two, oarlock.Shared())
	if err != nil {
		t.Fatal(err)
	}
	listed, err := client.List(ctx, t.Name()+"/")
	if err != nil || len(listed) != 2 || listed[1].HolderCount != 2 {
		t.Fatalf("%+v %v", listed, err)
	}
	for _, lock := range []*oarlock.Lock{both, reader} {
		if err := lock.Release(ctx); err != nil {
			t.Fatal(err)
		}
	}
}

func TestPermitsEnforceTheirLimit(t *testing.T) {
	client := realClient(t)
	take(t, client, oarlock.Permits(2, 3))
	take(t, client, oarlock.Permits(1, 3))
	if _, err := client.Lock(context.Background(), t.Name(), oarlock.Permits(1, 3)); !errors.Is(err, oarlock.ErrHeld) {
		t.Fatal(err)
	}
	var rejection *oarlock.Refused
	_, err := client.Lock(context.Background(), t.Name(), oarlock.Permits(1, 4))
	if !errors.As(err, &rejection) || rejection.Type != "permit-limit-differs" {
		t.Fatal(err)
	}
}

func TestStatusReportsTheLeader(t *testing.T) {
	status, err := realClient(t).Status(context.Background())
	if err != nil || !status.Ready || status.LeaderID == nil || len(status.Members) != 1 {
		t.Fatalf("%+v %v", status, err)
	}
}

func TestManualRunIsAnErrorForOnceAndDoesNotCountAsATick(t *testing.T) {
	ctx, client := context.Background(), realClient(t)
	once := func() (bool, error) {
		return client.Once(ctx, t.Name(), 366*24*time.Hour, func(*oarlock.Lock) error { return nil })
	}
	manual := take(t, client)
	if ran, err := once(); ran || !errors.Is(err, oarlock.ErrHeld) || manual.Release(ctx) != nil {
		t.Fatal(ran, err)
	}
	for _, want := range []bool{true, false} {
		if ran, err := once(); ran != want || err != nil {
			t.Fatal(ran, err)
		}
	}
	// The lock is available for a rerun immediately.
	take(t, client)
}
