package oarlock

import (
	"context"
	"fmt"
	"net/http"
	"reflect"
	"sync/atomic"
	"testing"
	"time"
)

func eventFrame(kind, lock string, revision int) string {
	return fmt.Sprintf("id: %d\nevent: %s\ndata: {\"lock\":%q,\"revision\":%d}\n\n", revision, kind, lock, revision)
}

// watchesFrom starts a node that sends the frames for the requested from_revision, and then keeps
// the stream open if hangs is true. For any other revision it responds with revision-gone.
func watchesFrom(t testing.TB, hangs bool, frames map[string]string) *node {
	node := newNode(t, healthy)
	node.set(func(*received) responder {
		return func(response http.ResponseWriter, request *http.Request) {
			text, isKept := frames[request.URL.Query().Get("from_revision")]
			if !isKept {
				rejects(problem(typeRevisionGone, 410))(response, request)
				return
			}
			sends(200, eventStreamType, text)(response, request)
			if response.(http.Flusher).Flush(); hangs {
				node.hang(request)
			}
		}
	})
	return node
}

func wantsEvents(t testing.TB, watcher *Watcher, err error, want ...string) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	defer watcher.Close()
	var found []string
	for range want {
		event, err := watcher.Next()
		if err != nil {
			t.Fatal(err)
		}
		found = append(found, fmt.Sprintf("%s %s %d", event.Type, event.Lock, event.Revision))
	}
	if !reflect.DeepEqual(found, want) {
		t.Fatalf("got %q; want %q", found, want)
	}
}

func TestWatchResumesAtTheNextNode(t *testing.T) {
	// The event with revision 8 is incomplete, so it has to be requested again.
	breaks := watchesFrom(t, false, map[string]string{"3": eventFrame("granted", "a", 4) + "id: 7\n: ping\n\nid: 8\nevent: x\n"})
	ends := watchesFrom(t, true, map[string]string{"8": eventFrame("released", "a", 8) + "event: end\ndata: {}\n\n"})
	stalls := watchesFrom(t, true, map[string]string{"9": ""})
	works := watchesFrom(t, true, map[string]string{"9": eventFrame("granted", "ab", 9)})
	withEscalation(t, []float64{0.3, 3, 10}, func(t testing.TB, streamIdle time.Duration) {
		client := newClient(t, breaks.endpoint, ends.endpoint, stalls.endpoint, works.endpoint)
		client.nodes.streamIdle = streamIdle
		limited, cancel := context.WithTimeout(ctx, 10*streamIdle)
		defer cancel()
		watcher, err := client.WatchPrefix(limited, "a", FromRevision(3))
		wantsEvents(t, watcher, err, "granted a 4", "released a 8", "granted ab 9")
	})
}

func TestWatchReportsEveryKindOfGap(t *testing.T) {
	node := watchesFrom(t, true, map[string]string{"": "event: gap\ndata: {}\n\n" + eventFrame("granted", "a", 90)})
	watcher, err := newClient(t, node.endpoint).Watch(ctx, "a", FromRevision(3))
	wantsEvents(t, watcher, err, "gap  0", "gap  0", "granted a 90")

	beforeFirstID := watchesFrom(t, false, map[string]string{"": ""})
	watcher, err = newClient(t, beforeFirstID.endpoint).Watch(ctx, "a")
	wantsEvents(t, watcher, err, "gap  0")
}

func TestWatchOfOneLockOmitsLongerNames(t *testing.T) {
	node := watchesFrom(t, true, map[string]string{"": eventFrame("granted", "x/ab", 1) +
		eventFrame("frozen", "x/a/", 2) + eventFrame("frozen", "x/", 3) + eventFrame("granted", "x/a", 4)})
	watcher, err := newClient(t, node.endpoint).Watch(ctx, "x/a")
	wantsEvents(t, watcher, err, "frozen x/ 3", "granted x/a 4")
	if _, err := watcher.Next(); err != context.Canceled {
		t.Fatal(err)
	}
}

func TestObserverRereadsTheLockAfterAGap(t *testing.T) {
	var reads atomic.Int32
	node := newNode(t, func(request *received) responder {
		if request.isStream() {
			return streams("gap", fields{})
		}
		// The second read finds the same leader, which must not be reported again.
		return sends(200, "application/json", fields{"lock": "a", "holders": []fields{{"token": 1 + reads.Add(1)/3}}})
	})
	observer, err := newClient(t, node.endpoint).Observe(ctx, "a")
	if err != nil {
		t.Fatal(err)
	}
	defer observer.Close()
	for _, term := range []uint64{1, 2} {
		if leader, err := observer.Next(); err != nil || leader.Token != term {
			t.Fatal(leader, err)
		}
	}
}

// A cluster that was recreated resumes a watch at any revision that it has reached, without a gap.
// Its fencing tokens start again too, so the new leader may have the token of the old one.
func TestObserverRereadsTheLockAfterAReconnect(t *testing.T) {
	var isRecreated atomic.Bool
	hasReadOldLeader := make(chan struct{})
	node := newNode(t, healthy)
	node.set(func(request *received) responder {
		if !request.isStream() {
			owner := "old"
			if isRecreated.Load() {
				owner = "new"
			}
			return sends(200, "application/json", fields{"lock": "a", "holders": []fields{{"token": 1, "owner": owner}}})
		}
		return func(response http.ResponseWriter, request *http.Request) {
			sends(200, eventStreamType, "id: 7\n: ping\n\n")(response, request)
			response.(http.Flusher).Flush()
			select {
			case <-hasReadOldLeader:
			case <-request.Context().Done():
			}
		}
	})
	limited, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	observer, err := newClient(t, node.endpoint).Observe(limited, "a")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := observer.Next(); err != nil {
		t.Fatal(err)
	}
	isRecreated.Store(true)
	close(hasReadOldLeader)
	if leader, err := observer.Next(); err != nil || leader.Owner != "new" {
		t.Fatal(leader, err)
	}
}

func TestWatchBeyondTheBudgetIsRejected(t *testing.T) {
	client := newClient(t, watchesFrom(t, true, map[string]string{"": ""}).endpoint)
	// A watcher whose context has been canceled closes in the background.
	eventually(t, "the watchers of earlier tests are closed", func() bool { return processWatches.Load() == 0 })
	others := int64(watchesMax()) - 1
	processWatches.Add(others)
	defer processWatches.Add(-others)
	for round := 0; round < 2; round++ {
		watcher, err := client.Watch(ctx, "a")
		if err != nil {
			t.Fatal(err)
		}
		_, err = client.Watch(ctx, "b")
		wants(t, err, ErrSettings, "WatchPrefix")
		watcher.Close()
	}
}
