package oarlocktest_test

import (
	"context"
	"errors"
	"net"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"oarlock"
	"oarlock/oarlocktest"
)

var ctx = context.Background()

// check fails the test unless err is nil.
func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func refusal(t *testing.T, err error, kind string) *oarlock.Refused {
	t.Helper()
	var rejection *oarlock.Refused
	if !errors.As(err, &rejection) || rejection.Type != kind {
		t.Fatalf("got `%v`; want a rejection of the type %s", err, kind)
	}
	return rejection
}

// The same cases run against both clusters, which shows that the fake behaves like a real one. Each
// case uses the name of its test as the lock name.
func TestFakeMatchesARealCluster(t *testing.T) {
	run := func(t *testing.T, cluster *oarlocktest.Cluster) {
		for name, test := range map[string]func(*testing.T, *oarlocktest.Cluster){
			"hold": testHold, "lose": testLose, "self-conflict": testSelfConflict, "lock-delay": testLockDelay,
			"once": testOnce, "watch": testWatch, "election": testElection, "names": testNames,
		} {
			t.Run(name, func(t *testing.T) { test(t, cluster) })
		}
	}
	t.Run("fake", func(t *testing.T) { run(t, oarlocktest.NewFake(t)) })
	t.Run("real", func(t *testing.T) { run(t, oarlocktest.Start(t).Cluster) })
}

func testHold(t *testing.T, cluster *oarlocktest.Cluster) {
	release := cluster.Hold(t.Name(), "other")
	_, err := cluster.Client().Lock(ctx, t.Name())
	if rejection := refusal(t, err, "lock-held"); rejection.HeldByCaller || rejection.Owners()[0] != "other" {
		t.Fatalf("%+v", rejection)
	}
	if owners := cluster.Held()[t.Name()]; !reflect.DeepEqual(owners, []string{"other"}) {
		t.Fatal(owners)
	}
	released := false
	lock, err := cluster.Client().Campaign(ctx, t.Name(), oarlock.OnWait(func(oarlock.Place) {
		if !released {
			released = true
			release()
		}
	}))
	check(t, err)
	check(t, lock.Release(ctx))
	if owners, isHeld := cluster.Held()[t.Name()]; isHeld {
		t.Fatal(owners)
	}
}

func testLose(t *testing.T, cluster *oarlocktest.Cluster) {
	lock, err := cluster.Client().Lock(ctx, t.Name(), oarlock.TTL(time.Hour))
	check(t, err)
	cluster.Lose(t.Name(), "a drill")
	var lost *oarlock.LostError
	if !errors.As(lock.Err(), &lost) || lost.Reason != "a drill" || lock.Context().Err() == nil {
		t.Fatal(lock.Err())
	}
	_, err = cluster.Client().Lock(ctx, t.Name())
	check(t, err)
}

func testSelfConflict(t *testing.T, cluster *oarlocktest.Cluster) {
	lock, err := cluster.Client().Lock(ctx, t.Name())
	check(t, err)
	for kind, wait := range map[string]time.Duration{"lock-held": 0, "wait-timeout": time.Millisecond} {
		_, err := cluster.Client().Lock(ctx, t.Name(), oarlock.Wait(wait))
		if !refusal(t, err, kind).HeldByCaller || !strings.Contains(err.Error(), "not reentrant") {
			t.Fatal(err)
		}
	}
	check(t, lock.Release(ctx))
}

func testLockDelay(t *testing.T, cluster *oarlocktest.Cluster) {
	cluster.Hold(t.Name(), "other")
	_, err := cluster.Client().ForceRelease(ctx, t.Name(), oarlock.Force{Reason: "stuck", All: true})
	check(t, err)
	_, err = cluster.Client().Lock(ctx, t.Name())
	if cause := refusal(t, err, "lock-held").Why.Cause; cause != "lock-delay" {
		t.Fatal(cause)
	}
}

func testOnce(t *testing.T, cluster *oarlocktest.Cluster) {
	const year = 366 * 24 * time.Hour
	once := func(name string, work func()) (bool, error) {
		return cluster.Client().Once(ctx, name, year, func(*oarlock.Lock) error { work(); return nil })
	}
	for _, want := range []bool{true, false} {
		if ran, err := once(t.Name(), func() {}); ran != want || err != nil {
			t.Fatal(ran, err)
		}
	}
	failed := t.Name() + "-lost"
	if _, err := once(failed, func() { cluster.Lose(failed, "a drill") }); !errors.Is(err, oarlock.ErrLost) {
		t.Fatal(err)
	}
	_, err := once(failed, func() {})
	refusal(t, err, "tick-failed")
}

func testWatch(t *testing.T, cluster *oarlocktest.Cluster) {
	name := t.Name() + "/a b+c"
	watcher, err := cluster.Client().Watch(ctx, name)
	check(t, err)
	defer watcher.Close()
	cluster.Hold(name+"-longer", "other")
	cluster.Hold(name, "other")
	cluster.Lose(name, "a drill")
	granted, err := watcher.Next()
	if err != nil || granted.Type != oarlock.EventGranted || granted.Lock != name || granted.Token == 0 || granted.At.IsZero() {
		t.Fatalf("%+v %v", granted, err)
	}
	resumed, err := cluster.Client().WatchPrefix(ctx, t.Name(), oarlock.FromRevision(granted.Revision+1))
	check(t, err)
	defer resumed.Close()
	if forced, err := resumed.Next(); err != nil || forced.Type != oarlock.EventForced || forced.Reason != "a drill" {
		t.Fatalf("%+v %v", forced, err)
	}
}

func testElection(t *testing.T, cluster *oarlocktest.Cluster) {
	observer, err := cluster.Client().Observe(ctx, t.Name())
	check(t, err)
	defer observer.Close()
	wantsNoLeader := func() {
		if leader, err := observer.Next(); leader != nil || err != nil {
			t.Fatal(leader, err)
		}
	}
	wantsNoLeader()
	lock, err := cluster.Client().Campaign(ctx, t.Name(), oarlock.Metadata(map[string]string{"address": "a:1"}))
	check(t, err)
	if leader, err := observer.Next(); err != nil || leader.Token != lock.Token() || leader.Metadata["address"] != "a:1" {
		t.Fatal(leader, err)
	}
	check(t, lock.Release(ctx))
	wantsNoLeader()
}

func testNames(t *testing.T, cluster *oarlocktest.Cluster) {
	for _, text := range []string{"", "..", "a//b", " a", "a\n", strings.Repeat("é", 300)} {
		_, err := cluster.Client().Lock(ctx, t.Name()+"/"+text)
		refusal(t, err, "bad-name")
		name := oarlock.LockName(t.Name()+"/", text)
		_, err = cluster.Client().Lock(ctx, name)
		if check(t, err); cluster.Held()[name] == nil {
			t.Fatalf("%s is not held", name)
		}
	}
}

func TestFakeRejectsWhatItDoesNotSupport(t *testing.T) {
	client := oarlocktest.NewFake(t).Client()
	for _, option := range []oarlock.LockOption{oarlock.Build(1), oarlock.As("job"), oarlock.MaxHold(time.Hour)} {
		_, err := client.Campaign(ctx, "a", option)
		refusal(t, err, "unsupported")
	}
	_, err := client.Holder("job").ReleaseAll(ctx)
	refusal(t, err, "unsupported")
}

func TestFakeIgnoresTheEnvironment(t *testing.T) {
	t.Setenv("OARLOCK_AS", "job")
	t.Setenv("OARLOCK_CA", "/nonexistent")
	_, err := oarlocktest.NewFake(t).Client().Lock(ctx, "a")
	check(t, err)
}

func TestServerStopsWithItsTest(t *testing.T) {
	var connection net.Conn
	var lock *oarlock.Lock
	t.Run("inner", func(t *testing.T) {
		server := oarlocktest.Start(t)
		var err error
		lock, err = server.Client().Lock(ctx, "a")
		check(t, err)
		connection, err = net.Dial("tcp", server.Endpoint())
		check(t, err)
	})
	if t.Failed() {
		return
	}
	defer connection.Close()
	check(t, connection.SetDeadline(time.Now().Add(5*time.Second)))
	if _, err := connection.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) || lock.Err() == nil {
		t.Fatal("the node or the renewals still run")
	}
}

func TestOutageAffectsClientsButNotControls(t *testing.T) {
	cluster := oarlocktest.NewFake(t)
	lock, err := cluster.Client().Lock(ctx, "outage/a", oarlock.TTL(time.Hour))
	check(t, err)

	cluster.StartOutage(oarlocktest.LostResponses)
	_, err = cluster.ClientWithTimeout(100*time.Millisecond).Inspect(ctx, "outage/a")
	if !errors.Is(err, oarlock.ErrUnreachable) {
		t.Fatalf("got `%v`; want ErrUnreachable", err)
	}
	cluster.Lose("outage/a", "a test")
	cluster.Hold("outage/a", "anna")
	if owners := cluster.Held()["outage/a"]; !reflect.DeepEqual(owners, []string{"anna"}) {
		t.Fatalf("got the owners %v; want anna", owners)
	}
	// The holder cannot learn of the loss during the outage.
	check(t, lock.Err())

	cluster.EndOutage()
	if err := lock.Release(ctx); !errors.Is(err, oarlock.ErrLost) {
		t.Fatalf("got `%v`; want ErrLost", err)
	}
}
