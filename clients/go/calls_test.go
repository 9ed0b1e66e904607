package oarlock

import (
	"context"
	"errors"
	"io"
	"log"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

var ctx = context.Background()

// quiet drops the warnings, which are what many tests are about.
var quiet = log.New(io.Discard, "", 0)

func newClient(t testing.TB, endpoints ...string) *Client {
	t.Helper()
	client, err := New(Options{Endpoints: endpoints, ErrorLog: quiet, Timeout: patience})
	if err != nil {
		t.Fatal(err)
	}
	return client
}

func mustLock(t testing.TB, client *Client, options ...LockOption) *Lock {
	t.Helper()
	lock, err := client.Lock(ctx, "a", options...)
	if err != nil {
		t.Fatal(err)
	}
	return lock
}

// wants fails unless the error is of this kind and its message has this part.
func wants(t testing.TB, err, kind error, part string) {
	t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), part) {
		t.Fatalf("got `%v`, and want `%v` with `%s`", err, kind, part)
	}
}

func requestIDs(nodes ...*node) map[any]int {
	ids := map[any]int{}
	for _, node := range nodes {
		for _, request := range node.asked("POST", "/locks/") {
			ids[request.body["request_id"]]++
		}
	}
	return ids
}

func TestHungNodeDelaysACallOnlyForAMoment(t *testing.T) {
	patiently(t, []float64{0.1, 1, 5}, func(t testing.TB, patience time.Duration) {
		hung, good := newNode(t, func(*received) reply { return nil }), newNode(t, healthy)
		client := newClient(t, hung.endpoint, good.endpoint)
		client.nodes.patience = patience
		lock := mustLock(t, client)
		if err := lock.Release(ctx); err != nil || lock.Token() != 7 {
			t.Fatal(err, lock.Token())
		}
		if ids := requestIDs(hung, good); len(ids) != 1 {
			t.Fatalf("the request was made anew, and not repeated: %v", ids)
		}
		if len(hung.asked("DELETE", "")) > 0 {
			t.Fatal("later calls should avoid the node")
		}
	})
}

func TestSlowAnswerStillCountsAfterTheNextNodeWasAsked(t *testing.T) {
	asked := make(chan struct{})
	var once sync.Once
	slow := newNode(t, func(request *received) reply {
		<-asked
		return healthy(request)
	})
	silent := newNode(t, func(request *received) reply {
		if request.method == "POST" {
			once.Do(func() { close(asked) })
		}
		return nil
	})
	client := newClient(t, slow.endpoint, silent.endpoint)
	client.nodes.patience = 50 * time.Millisecond
	if lock := mustLock(t, client); lock.Token() != 7 {
		t.Fatal(lock.Token())
	}
}

func TestLostAnswerIsAskedForAgainUnderTheSameRequestID(t *testing.T) {
	var count int32
	node := newNode(t, func(request *received) reply {
		if atomic.AddInt32(&count, 1) <= 2 {
			return cut
		}
		return healthy(request)
	})
	mustLock(t, newClient(t, refusing(t), node.endpoint))
	if ids := requestIDs(node); len(ids) != 1 || len(node.asked("POST", "/locks/")) != 3 {
		t.Fatalf("three requests under one id, and not %v", ids)
	}
}

func TestNoChangeIsSentSoLateThatARefusalBecomesAnUnknownOutcome(t *testing.T) {
	for name, change := range map[string]func(*Client) error{
		"lock": func(c *Client) error { _, err := c.Lock(ctx, "a"); return err },
		"wait": func(c *Client) error { _, err := c.Lock(ctx, "a", Wait(time.Millisecond)); return err },
		"once": func(c *Client) error { _, err := c.ForceRelease(ctx, "a", Force{All: true, Reason: "r"}); return err },
	} {
		t.Run(name, func(t *testing.T) {
			patiently(t, []float64{1, 4, 15}, func(t testing.TB, timeout time.Duration) {
				var count atomic.Int32
				node := newNode(t, func(*received) reply {
					if count.Add(1) > 1 {
						return nil
					}
					time.Sleep(timeout * 6 / 10)
					return refuses(problem("no-leader", 503))
				})
				client := newClient(t, node.endpoint)
				client.timeout, client.nodes.lastTry, client.nodes.patience = timeout, timeout, timeout
				wants(t, change(client), ErrUnreachable, "")
				if count.Load() != 1 {
					t.Fatalf("%d requests", count.Load())
				}
			})
		})
	}
}

func TestCallThatIsShorterThanALastTryStillMovesOn(t *testing.T) {
	client := newClient(t, refusing(t), newNode(t, healthy).endpoint)
	client.nodes.lastTry = 10 * patience
	mustLock(t, client)
}

func TestNoTryBeginsAfterItsCall(t *testing.T) {
	node := newNode(t, healthy)
	ended, end := context.WithCancel(ctx)
	end()
	late := &try{
		nodes: newClient(t, node.endpoint).nodes, request: newRequest("POST", "/v1/locks/a", "token", nil),
		endpoint: node.endpoint, pause: time.Second,
	}
	late.run(ended, ctx)
	if late.err == nil || node.connected() > 0 {
		t.Fatal("the node was asked")
	}
}

// A copy of a request that was refused could be carried out later.
func TestRefusalIsFinalForAllCopies(t *testing.T) {
	for _, granted := range []bool{true, false} {
		torn := newNode(t, func(*received) reply { return cut })
		good := newNode(t, func(request *received) reply {
			if request.method == "POST" && request.body["wait_ms"] == nil || !granted {
				return refuses(heldByB)
			}
			return healthy(request)
		})
		lock, err := newClient(t, torn.endpoint, good.endpoint).Lock(ctx, "a")
		if granted && (err != nil || lock.Token() != 7) {
			t.Fatalf("the grant of the second request counts: %v", err)
		}
		if !granted {
			wants(t, err, ErrHeld, "held by b")
		}
		asked := good.asked("POST", "/locks/")
		if ids := requestIDs(torn, good); len(ids) != 1 || len(asked) != 2 || asked[1].body["wait_ms"] != 1.0 {
			t.Fatalf("the same request with the shortest wait comes second: %v", asked)
		}
	}
}

func TestRefusalOfOneCopySaysNothingOfAnother(t *testing.T) {
	patiently(t, []float64{0.1, 1, 5}, func(t testing.TB, patience time.Duration) {
		for _, failure := range []reply{nil, cut} {
			failure, refusal := failure, refuses(problem("no", 429))
			bad, good := newNode(t, func(*received) reply { return failure }), newNode(t, func(*received) reply { return refusal })
			newHasty := func() *Client {
				client := newClient(t, bad.endpoint, good.endpoint)
				client.nodes.patience = patience
				return client
			}
			for _, options := range [][]LockOption{nil, {Wait(time.Minute)}} {
				_, err := newHasty().Lock(ctx, "a", options...)
				wants(t, err, ErrUnknown, "oarlock: no")
			}
			_, err := newHasty().Inspect(ctx, "a")
			if !errors.As(err, new(*Refused)) {
				t.Fatal(err)
			}
		}
	})
}

func TestRefusalThatWasToBeMadeFinalMayBeOfOneCopy(t *testing.T) {
	torn := newNode(t, func(*received) reply { return cut })
	good := newNode(t, func(request *received) reply {
		if request.body["wait_ms"] == nil {
			return refuses(heldByB)
		}
		return refuses(problem("quota-exceeded", 429))
	})
	_, err := newClient(t, torn.endpoint, good.endpoint).Lock(ctx, "a")
	wants(t, err, ErrUnknown, "a node that is silent may still take it")
}

func TestRefusalMayLeaveTheOutcomeOpen(t *testing.T) {
	unsure := problem("unauthenticated", 401).with(fields{"outcome": "unknown"})
	_, err := newClient(t, newNode(t, func(*received) reply { return refuses(unsure) }).endpoint).Lock(ctx, "a")
	wants(t, err, ErrUnknown, "unauthenticated")
}

func TestRefusalOfTheOnlyCopyIsFinalAtOnce(t *testing.T) {
	node := newNode(t, func(*received) reply { return refuses(heldByB) })
	_, err := newClient(t, node.endpoint).Lock(ctx, "a")
	wants(t, err, ErrHeld, "held by b; pass Wait")
	var refused *Refused
	if !errors.As(err, &refused) || refused.Type != typeHeld || refused.Owners()[0] != "b" ||
		refused.Fields["detail"] != typeHeld || errors.Is(err, ErrWaitTimeout) {
		t.Fatalf("%+v", refused)
	}
	if count := len(node.asked("POST", "")); count != 1 {
		t.Fatalf("asked %d times", count)
	}
	node.set(func(*received) reply { return refuses(problem("forbidden", 403)) })
	_, err = newClient(t, node.endpoint).Lock(ctx, "a", Wait(time.Minute))
	if !errors.As(err, &refused) || refused.Type != "forbidden" || errors.Is(err, ErrHeld) {
		t.Fatal(err)
	}
}

func TestErrorWithoutAnAnswerSaysWhetherItMayHaveHappened(t *testing.T) {
	patiently(t, []float64{0.3, 3, 10}, func(t testing.TB, timeout time.Duration) {
		hung := newNode(t, func(*received) reply { return nil }).endpoint
		lame := newNode(t, func(*received) reply { return refuses(problem("no-leader", 503)) }).endpoint
		for endpoint, kind := range map[string]error{refusing(t): ErrUnreachable, hung: ErrUnknown, lame: ErrUnreachable} {
			client := newClient(t, endpoint)
			client.timeout = timeout
			_, err := client.Lock(ctx, "a")
			wants(t, err, kind, "")
			_, err = client.Inspect(ctx, "a")
			wants(t, err, ErrUnreachable, "")
		}
	})
}

func TestRequestThatMustNotBeRepeatedIsSentOnce(t *testing.T) {
	patiently(t, []float64{0.3, 3, 10}, func(t testing.TB, timeout time.Duration) {
		torn, other := newNode(t, func(*received) reply { return cut }), newNode(t, healthy)
		client := newClient(t, torn.endpoint, other.endpoint)
		_, err := client.ForceRelease(ctx, "a", Force{Reason: "test", All: true})
		wants(t, err, ErrUnknown, "")
		hung := newNode(t, func(*received) reply { return nil })
		client = newClient(t, hung.endpoint, other.endpoint)
		client.nodes.patience, client.timeout = 10*time.Millisecond, timeout
		_, err = client.ForceRelease(ctx, "a", Force{Reason: "test", All: true})
		wants(t, err, ErrUnknown, "")
		if count := len(other.asked("", "")); len(torn.asked("DELETE", "")) != 1 || len(other.asked("DELETE", "")) != 0 {
			t.Fatal("it was repeated", count)
		}
	})
}

func TestPageFromSomethingElseIsNamedAtOnce(t *testing.T) {
	page := sends(200, "text/html", "<html>Please log in</html>")
	portal := newNode(t, func(*received) reply { return page })
	_, err := newClient(t, portal.endpoint).Lock(ctx, "a")
	wants(t, err, ErrUnreachable, "no node of oarlock")
	// One good node is enough.
	mustLock(t, newClient(t, portal.endpoint, newNode(t, healthy).endpoint))
}

func TestProxyThatReachesNoNodeYetIsAskedAgain(t *testing.T) {
	var count int32
	node := newNode(t, func(request *received) reply {
		if atomic.AddInt32(&count, 1) <= 2 {
			return sends(502, "text/html", "<html>Bad Gateway</html>")
		}
		return healthy(request)
	})
	mustLock(t, newClient(t, node.endpoint))
}

func TestProxyThatFailsMayHavePassedTheRequestOn(t *testing.T) {
	patiently(t, []float64{0.3, 3, 10}, func(t testing.TB, timeout time.Duration) {
		answers := []reply{refuses(problem("internal", 500).with(fields{"outcome": "unknown"}))}
		for _, status := range []int{500, 501, 502, 504, 520} {
			answers = append(answers, sends(status, "text/html", "<html>"))
		}
		for _, answer := range answers {
			answer := answer
			client := newClient(t, newNode(t, func(*received) reply { return answer }).endpoint)
			client.timeout = timeout
			_, err := client.Lock(ctx, "a")
			wants(t, err, ErrUnknown, "")
		}
	})
}

func TestPageFromSomethingElseDoesNotAnswerForANodeThatHangs(t *testing.T) {
	patiently(t, []float64{1, 10}, func(t testing.TB, timeout time.Duration) {
		portal := newNode(t, func(*received) reply { return sends(200, "text/html", "<html>Please log in</html>") })
		client := newClient(t, newNode(t, hung).endpoint, portal.endpoint)
		client.nodes.patience, client.timeout = timeout/20, timeout
		_, err := client.Lock(ctx, "a")
		wants(t, err, ErrUnknown, "")
	})
}

func TestConnectionsAreUsedAgain(t *testing.T) {
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	for i := 0; i < 5; i++ {
		if err := mustLock(t, client).Release(ctx); err != nil {
			t.Fatal(err)
		}
	}
	if node.connected() != 1 {
		t.Fatalf("%d connections", node.connected())
	}
}

func TestConnectionThatTheNodeClosedMeanwhileCostsNoError(t *testing.T) {
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	for i := 0; i < 5; i++ {
		if err := mustLock(t, client).Release(ctx); err != nil {
			t.Fatal(err)
		}
		node.CloseClientConnections()
	}
	if ids := requestIDs(node); len(ids) != 5 {
		t.Fatalf("five locks have five ids, and not %v", ids)
	}
}

// losesAKeptConnection returns a client with an idle connection to a node. The node reads the next
// request and cuts its connection, and has one answer to all later ones.
func losesAKeptConnection(t testing.TB, later reply) *Client {
	t.Helper()
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	if _, err := client.Inspect(ctx, "a"); err != nil {
		t.Fatal(err)
	}
	var count atomic.Int32
	node.set(func(*received) reply {
		if count.Add(1) == 1 {
			return cut
		}
		return later
	})
	return client
}

func TestKeptConnectionThatBreaksLeavesTheOutcomeOpen(t *testing.T) {
	for name, options := range map[string][]LockOption{"lock": nil, "wait": {Wait(time.Millisecond)}} {
		t.Run(name, func(t *testing.T) {
			_, err := losesAKeptConnection(t, refuses(problem("quota-exceeded", 429))).Lock(ctx, "a", options...)
			wants(t, err, ErrUnknown, "quota-exceeded")
		})
	}
}

func TestDoubtOfAKeptConnectionLastsUntilTheDeadline(t *testing.T) {
	patiently(t, []float64{0.5, 4, 15}, func(t testing.TB, timeout time.Duration) {
		client := losesAKeptConnection(t, refuses(problem("no-leader", 503)))
		client.timeout = timeout
		_, err := client.Lock(ctx, "a")
		wants(t, err, ErrUnknown, "")
	})
}

func TestGrantOrFinalRefusalEndsTheDoubtOfAKeptConnection(t *testing.T) {
	mustLock(t, losesAKeptConnection(t, sends(200, "application/json", grant(30_000))))
	_, err := losesAKeptConnection(t, refuses(heldByB)).Lock(ctx, "a")
	wants(t, err, ErrHeld, "held by b")
}

func TestTokenDoesNotGoInClearToAnotherMachine(t *testing.T) {
	node := newNode(t, healthy)
	_, port, _ := net.SplitHostPort(node.endpoint)
	for _, options := range []Options{
		// By its address a node is seen to be elsewhere at once; by a name, once it is connected.
		{Endpoints: []string{node.endpoint}},
		{Endpoints: []string{"localhost:" + port}},
		{Endpoints: []string{node.endpoint}, Insecure: true},
	} {
		options.Token = "secret"
		client, err := New(options)
		if err != nil {
			t.Fatal(err)
		}
		client.nodes.settings.isLoopback = func(net.IP) bool { return false }
		_, err = client.Inspect(ctx, "a")
		if !options.Insecure {
			wants(t, err, ErrSettings, "OARLOCK_INSECURE")
		} else if err != nil {
			t.Fatal(err)
		}
	}
	if all := node.asked("GET", ""); len(all) != 1 || all[0].header.Get("Authorization") != "Bearer secret" {
		t.Fatalf("only the insecure client sends the token: %v", all)
	}
}
