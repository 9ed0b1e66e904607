package oarlock

import (
	"errors"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

var ownID, otherID, thirdID = strings.Repeat("a", 32), strings.Repeat("b", 32), strings.Repeat("c", 32)

var foreignReason = "the node belongs to cluster " + otherID + ", but this client uses cluster " + ownID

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
	client.nodes.bindings = newBindings(ownID)
	return client
}

func currentID(client *Client) string { return client.nodes.bindings.current().clusterID() }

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
		response.Header.Set(restoredFromHeader, test.restoredFrom)
		binding := newBindings(test.before).current()

		mismatch, notApplied := binding.check(response)

		if notApplied != (test.problem == typeWrongCluster) {
			t.Errorf("%s: not applied: %v", name, notApplied)
		}
		rest, _ := io.ReadAll(response.Body)
		if (mismatch != nil) != test.isForeign || binding.clusterID() != test.after || string(rest) != body {
			t.Errorf("%s: mismatch %v, ID %q, body %q", name, mismatch, binding.clusterID(), rest)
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

func TestForeignResponseOtherThan421IsAnUnknownOutcome(t *testing.T) {
	withEscalation(t, changeTimeouts, func(t testing.TB, timeout time.Duration) {
		node := newNode(t, func(request *received) responder {
			// A proxy drops the header.
			withoutID := *request
			withoutID.header = http.Header{"Accept": request.header["Accept"]}
			return inCluster(otherID, healthy)(&withoutID)
		})
		client, _ := New(Options{Endpoints: []string{node.endpoint}, ErrorLog: quiet, Timeout: timeout})
		defer client.Close()

		_, err := boundToOwn(client).Lock(ctx, "a")

		wants(t, err, ErrUnknown, changeReason)
	})
}

func TestLostLockNamesBothClusters(t *testing.T) {
	withEscalation(t, []float64{1, 4, 15}, func(t testing.TB, ttl time.Duration) {
		node := newNode(t, inCluster(ownID, healthy))
		client := newClient(t, node.endpoint, refusing(t))
		lock := mustLock(t, client, TTL(ttl))

		node.set(inCluster(otherID, healthy))

		eventually(t, "the lock is lost", func() bool { return lock.Err() != nil })
		wants(t, lock.Err(), ErrLost, foreignReason)
	})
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
			page, node := page, newNode(t, healthyWithStatus)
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
			page := page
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
