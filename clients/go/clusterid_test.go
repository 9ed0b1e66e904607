package oarlock

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

var ownID, otherID, thirdID = strings.Repeat("a", 32), strings.Repeat("b", 32), strings.Repeat("c", 32)

var foreignReason = "the node belongs to cluster " + otherID + ", but this client uses cluster " + ownID

// shortTimeouts has the timeouts, in seconds, of the tests that wait for one to pass.
var shortTimeouts = []float64{0.5, 3, 15}

// checkForeignError returns an error unless err has this kind, names both clusters, and ends with the advice.
func checkForeignError(err, kind error) error {
	const advice = "; if the cluster was replaced, restart this program"
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), foreignReason) || !strings.HasSuffix(err.Error(), advice) {
		return fmt.Errorf("got `%v`; want `%v`, with both clusters and the advice", err, kind)
	}
	return nil
}

func wantsForeignError(t testing.TB, err, kind error) {
	t.Helper()
	if failure := checkForeignError(err, kind); failure != nil {
		t.Fatal(failure)
	}
}

// inCluster makes a mock node a member of a cluster, which rejects requests with another ID.
func inCluster(id string, handler func(*received) responder) func(*received) responder {
	return func(request *received) responder {
		respond := rejects(problem(typeWrongCluster, 421))
		if sent := request.header.Get(clusterHeader); sent == "" || sent == id {
			respond = handler(request)
		}
		if respond == nil {
			return nil
		}
		return func(response http.ResponseWriter, request *http.Request) {
			response.Header().Set(clusterHeader, id)
			respond(response, request)
		}
	}
}

// boundToOwn gives a client the ID that it would have after a response from its cluster.
func boundToOwn(client *Client) *Client {
	client.nodes.cluster.id = ownID
	return client
}

func currentID(client *Client) string { return client.nodes.cluster.currentID() }

func TestClusterIDOfAResponseIsComparedWithTheCurrentOne(t *testing.T) {
	for name, test := range map[string]struct {
		before, id, restoredFrom, problem, after string
		isForeign                                bool
	}{
		"first ID":                 {id: ownID, after: ownID},
		"first ID in an error":     {id: ownID, problem: "other-listener", after: ownID},
		"no ID":                    {before: ownID, after: ownID},
		"invalid ID":               {before: ownID, id: "b", after: ownID},
		"same ID":                  {before: ownID, id: ownID, after: ownID},
		"restore":                  {before: ownID, id: otherID, restoredFrom: ownID, after: otherID},
		"restore, seen twice":      {before: otherID, id: otherID, restoredFrom: ownID, after: otherID},
		"list of ancestors":        {before: ownID, id: otherID, restoredFrom: thirdID + " , " + ownID + ",", after: otherID},
		"repeated header":          {before: ownID, id: otherID, restoredFrom: thirdID + "\n" + ownID + "\n" + thirdID, after: otherID},
		"second restore":           {before: otherID, id: thirdID, restoredFrom: ownID, after: otherID, isForeign: true},
		"concurrent first request": {before: ownID, id: otherID, after: ownID, isForeign: true},
		"rejection":                {before: ownID, id: otherID, problem: typeWrongCluster, after: ownID, isForeign: true},
		"rejection without an ID":  {before: ownID, problem: typeWrongCluster, after: ownID, isForeign: true},
		"other 421":                {before: ownID, problem: "other-listener", after: ownID},
	} {
		body := `{"type": "` + test.problem + `"}`
		response := &http.Response{StatusCode: 200, Header: http.Header{}, Body: io.NopCloser(strings.NewReader(body))}
		if test.problem != "" {
			response.StatusCode = 421
		}
		response.Header.Set(clusterHeader, test.id)
		response.Header[restoredFromHeader] = strings.Split(test.restoredFrom, "\n")
		cluster := &knownCluster{id: test.before}

		foreign := cluster.check("a:1", response)

		if foreign != nil && foreign.notApplied != (test.problem == typeWrongCluster) {
			t.Errorf("%s: not applied: %v", name, foreign.notApplied)
		}
		rest, _ := io.ReadAll(response.Body)
		if (foreign != nil) != test.isForeign || cluster.id != test.after || string(rest) != body {
			t.Errorf("%s: failure %v, ID %q, body %q", name, foreign, cluster.id, rest)
		}
	}
}

func TestForeignAddressOfANameIsSkipped(t *testing.T) {
	needsAddresses(t)
	for kind, call := range callKinds {
		client, nodes := newNamed(t, inCluster(otherID, healthyWithStatus), inCluster(ownID, healthyWithStatus))
		if err := call(boundToOwn(client)); err != nil || nodes[1].connected() == 0 {
			t.Fatal(kind, err)
		}
	}
}

func TestForeignRejectionIsNotACopyOfTheRequest(t *testing.T) {
	foreign := newNode(t, inCluster(otherID, healthy))
	own := newNode(t, inCluster(ownID, func(*received) responder { return rejects(heldByB) }))
	client := boundToOwn(newClient(t, foreign.endpoint, own.endpoint))
	client.nodes.hedgeDelay = testTimeout

	_, err := client.Lock(ctx, "a")

	wants(t, err, ErrHeld, "held by b")
	if count := len(own.requests("POST", "")); count != 1 {
		t.Fatalf("%d requests", count)
	}
}

func TestEveryKindOfCallNamesBothClustersAtItsTimeout(t *testing.T) {
	withEscalation(t, shortTimeouts, func(t testing.TB, timeout time.Duration) {
		foreign := newNode(t, inCluster(otherID, healthyWithStatus)).endpoint
		for _, endpoints := range [][]string{{foreign}, {foreign, refusing(t)}} {
			forEachCallKind(t, func(call func(*Client) error) error {
				client, _ := New(Options{Endpoints: endpoints, ErrorLog: quiet, Timeout: timeout})
				defer client.Close()
				boundToOwn(client)
				// If the first call changed the cluster, the second one would succeed.
				return errors.Join(checkForeignError(call(client), ErrUnreachable), checkForeignError(call(client), ErrUnreachable))
			})
		}
	})
}

func TestDeadlineOfTheCallerNamesBothClusters(t *testing.T) {
	withEscalation(t, shortTimeouts, func(t testing.TB, timeout time.Duration) {
		endpoints := []string{newNode(t, inCluster(otherID, healthy)).endpoint, refusing(t)}
		for _, call := range []func(context.Context, *Client) error{
			func(ctx context.Context, c *Client) error { _, err := c.Inspect(ctx, "a"); return err },
			func(ctx context.Context, c *Client) error { _, err := c.Lock(ctx, "a"); return err },
			func(ctx context.Context, c *Client) error { _, err := c.Campaign(ctx, "a"); return err },
			func(ctx context.Context, c *Client) error { _, err := c.Watch(ctx, "a"); return err },
			func(ctx context.Context, c *Client) error {
				_, err := c.Holder("b").Acquire(ctx, "a", time.Hour)
				return err
			},
		} {
			limited, cancel := context.WithTimeout(ctx, timeout)
			err := call(limited, boundToOwn(newClient(t, endpoints...)))
			cancel()
			wantsForeignError(t, err, context.DeadlineExceeded)
		}
	})
}

func TestCallThatNeverLeavesTheQueueNamesBothClusters(t *testing.T) {
	client := boundToOwn(newClient(t, newNode(t, inCluster(otherID, healthy)).endpoint))
	client.timeout = time.Millisecond
	// The budget has no free slot. A wait needs none.
	client.nodes.budgets[classOrdinary] = make(semaphore)
	waiting, stop := context.WithCancel(ctx)
	defer stop()
	go client.Campaign(waiting, "a")
	eventually(t, "the wait is rejected", func() bool { return client.nodes.cluster.lastForeignResponse() != "" })

	_, err := client.Inspect(ctx, "a")

	wantsForeignError(t, err, ErrUnreachable)
}

func TestClusterVariableAppliesOnlyToEndpointsOfTheEnvironment(t *testing.T) {
	variables := map[string]string{"CLUSTER": "\ufeff'" + strings.ToUpper(ownID) + "'\r\n"}
	for want, options := range map[string]Options{
		ownID: {}, "": {Endpoints: []string{"a:1"}}, otherID: {Cluster: otherID}, thirdID: {Endpoints: []string{"a:1"}, Cluster: thirdID},
	} {
		if found, err := reading(options, variables); err != nil || found.cluster != want {
			t.Fatal(options, found, err)
		}
	}
	_, err := reading(Options{}, map[string]string{"CLUSTER": ownID + "0"})
	wants(t, err, ErrSettings, "OARLOCK_CLUSTER must be")
}

// gatewayPages has responses that are not from a node.
var gatewayPages = map[string]responder{
	"404":          sends(404, "text/plain", "no route"),
	"404 stream":   sends(404, "text/event-stream", ""),
	"401":          sends(401, "application/json", fields{"type": "unauthenticated"}),
	"302":          sends(302, "text/html", ""),
	"407":          sends(407, "text/html", ""),
	"421":          sends(421, "text/html", "<html>"),
	"HTML":         sends(200, "text/html", "<html>"),
	"foreign JSON": sends(200, "application/json", fields{"ok": true}),
}

func TestGatewayPageIsRetriedOnceANodeHasResponded(t *testing.T) {
	for name, page := range gatewayPages {
		for kind, call := range callKinds {
			node := newNode(t, healthyWithStatus)
			client := newClient(t, node.endpoint)
			if _, err := client.Inspect(ctx, "a"); err != nil {
				t.Fatal(err)
			}
			var count atomic.Int32
			node.set(func(request *received) responder {
				if count.Add(1) == 1 {
					return page
				}
				return healthyWithStatus(request)
			})

			// Status tries each endpoint once.
			if err := call(client); err != nil && kind != "status" {
				t.Errorf("%s, %s: %v", name, kind, err)
			}
		}
	}
}

func TestGatewayPageAtTheFirstContactIsNotRetried(t *testing.T) {
	for name, page := range gatewayPages {
		for kind, call := range callKinds {
			node := newNode(t, func(*received) responder { return page })
			client := newClient(t, node.endpoint)
			client.nodes.hedgeDelay = testTimeout

			err := call(client)

			// Status has a fixed time limit, within which a slow host may not send the request.
			count := len(node.requests("GET", "")) + len(node.requests("POST", ""))
			if !errors.Is(err, ErrUnreachable) || count > 1 {
				t.Errorf("%s, %s: %v after %d requests", name, kind, err, count)
			}
		}
	}
}

func TestGatewayPageAfterARejectionByANodeIsAnUnknownOutcome(t *testing.T) {
	node := newNode(t, func(*received) responder { return rejects(heldByB) })
	client := newClient(t, node.endpoint)
	_, err := client.Lock(ctx, "a")
	wants(t, err, ErrHeld, "")

	node.set(func(*received) responder { return gatewayPages["404"] })
	_, err = client.ForceRelease(ctx, "a", Force{All: true, Reason: "test"})

	wants(t, err, ErrUnknown, "not from an oarlock node")
}
