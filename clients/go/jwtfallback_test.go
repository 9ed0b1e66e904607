package oarlock

import (
	"errors"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// newJWT and newerJWT have another signing key than oldJWT.
var oldJWT, newJWT, newerJWT = testJWT(0), ofNewKey(testJWT(1)), ofNewKey(testJWT(2))

// thirdJWT has a third signing key.
var thirdJWT = strings.Replace(newJWT, ".", "AA.", 1)

func ofNewKey(token string) string {
	return "eyJhbGciOiJSUzI1NiIsImtpZCI6IjIifQ" + token[strings.Index(token, "."):]
}

func tokenOf(request *received) string {
	return strings.TrimPrefix(request.header.Get("Authorization"), "Bearer ")
}

// accepts returns a handler that rejects all other tokens with 401.
func accepts(token string, handler func(*received) responder) func(*received) responder {
	return func(request *received) responder {
		if tokenOf(request) != token {
			return rejects(problem(typeUnauthenticated, 401))
		}
		return handler(request)
	}
}

// keyRotation is a client that starts with oldJWT, and a node that accepts only oldJWT.
type keyRotation struct {
	*node
	t      *testing.T
	client *Client
	path   string
}

func newKeyRotation(t *testing.T) *keyRotation {
	r := &keyRotation{node: newNode(t, accepts(oldJWT, healthy)), t: t, path: written(t, oldJWT)}
	t.Setenv("OARLOCK_TOKEN_FILE", r.path)
	r.client = newClient(t, r.endpoint)
	r.client.nodes.hedgeDelay = testTimeout
	return r
}

// rotate rewrites the token file, and waits until the client has reloaded it.
func (r *keyRotation) rotate(token string) {
	replace(r.t, r.path, token)
	credentials := r.client.nodes.credentials
	eventually(r.t, "the file is reloaded", func() bool {
		credentials.hasChanged(credentials.get())
		credentials.tokens.mutex.Lock()
		defer credentials.tokens.mutex.Unlock()
		return credentials.tokens.latest.value == token
	})
}

func (r *keyRotation) endFallback() {
	tokens := r.client.nodes.credentials.tokens
	tokens.mutex.Lock()
	defer tokens.mutex.Unlock()
	tokens.endsAt -= fallbackDuration
}

func tokensOf(requests []*received) string {
	var tokens []string
	for _, request := range requests {
		tokens = append(tokens, tokenOf(request))
	}
	return strings.Join(tokens, " ")
}

// presented sends one request, and returns the token of each attempt.
func (r *keyRotation) presented(isRejected bool) string {
	r.t.Helper()
	before := len(r.requests("GET", "/locks/"))
	var rejection *Refused
	if _, err := r.client.Inspect(ctx, "a"); isRejected && !errors.As(err, &rejection) || !isRejected && err != nil {
		r.t.Fatalf("unexpected result: %v", err)
	}
	return tokensOf(r.requests("GET", "/locks/")[before:])
}

func (r *keyRotation) expect(isRejected bool, tokens ...string) {
	r.t.Helper()
	if found := r.presented(isRejected); found != strings.Join(tokens, " ") {
		r.t.Fatalf("presented %s; expected %v", found, tokens)
	}
}

// slowRequest sends a request whose first attempt gets response after meanwhile has run. The request
// must succeed. The node accepts only oldJWT for other attempts, unless meanwhile changes that.
func (r *keyRotation) slowRequest(response responder, meanwhile func()) {
	r.t.Helper()
	arrived, resume, result := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	r.set(func(*received) responder {
		r.set(accepts(oldJWT, healthy))
		close(arrived)
		<-resume
		return response
	})
	go func() {
		_, err := r.client.Inspect(ctx, "slow")
		result <- err
	}()
	func() {
		defer close(resume)
		<-arrived
		meanwhile()
	}()
	if err := <-result; err != nil {
		r.t.Fatal(err)
	}
}

func TestJWTFallbackAfterIDTokenRefresh(t *testing.T) {
	github := newGitHub(t, issues(0))
	r := &keyRotation{node: newNode(t, accepts(oldJWT, healthy)), t: t}
	var err error
	if r.client, err = newOnGitHub(t, github, r.node); err != nil {
		t.Fatal(err)
	}
	r.expect(false, oldJWT)
	github.set(func(*received) responder { return sends(200, "application/json", fields{"value": newJWT}) })
	eventually(t, "the client falls back", func() bool { return r.presented(false) == newJWT+" "+oldJWT })
	r.expect(false, oldJWT)
}

func TestJWTFallbackAfterTokenFileReload(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	if err := mustLock(t, r.client).Release(ctx); err != nil {
		t.Fatal(err)
	}
	if found := tokensOf(r.requests("POST", "/locks/")); found != newJWT+" "+oldJWT {
		t.Fatal(found)
	}
}

func TestJWTFallbackFollowsReload(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	replace(t, r.path, newerJWT)
	r.expect(false, newJWT, newerJWT, oldJWT)
}

func TestJWTFallbackReturnsToLatestJWT(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.expect(false, newJWT, oldJWT)
	r.rotate(newJWT)
	r.expect(false, oldJWT)
	r.endFallback()
	r.expect(false, newJWT, oldJWT)
	r.endFallback()
	r.set(accepts(newJWT, healthy))
	r.expect(false, newJWT)
}

func TestJWTFallbackEndsWithNewToken(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.expect(false, newJWT, oldJWT)
	r.rotate(newerJWT)
	r.expect(false, newerJWT, oldJWT)
}

func TestJWTFallbackDoesNotOutlastRevocation(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.set(accepts("nothing", healthy))
	r.expect(true, newJWT, oldJWT)
	r.expect(true, oldJWT)
}

func TestJWTFallbackWhenNewKeyHasSameID(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(testJWT(1))
	r.expect(false, testJWT(1), oldJWT)
}

func TestJWTFallbackUsesSecondKeyAfterSecondRotation(t *testing.T) {
	r := newKeyRotation(t)
	r.set(accepts(newJWT, healthy))
	r.rotate(newJWT)
	r.expect(false, newJWT)
	r.rotate(thirdJWT)
	r.expect(false, thirdJWT, newJWT)
}

func TestJWTFallbackSkipsUnusedJWT(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(testJWT(1))
	r.rotate(newJWT)
	r.expect(false, newJWT, oldJWT)
}

func TestJWTFallbackSkipsRejectedJWT(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(testJWT(1))
	r.expect(false, testJWT(1), oldJWT)
	r.rotate(newJWT)
	r.expect(false, newJWT, oldJWT)
}

func TestJWTFallbackRecordsJWTOfSlowSuccess(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.slowRequest(sends(200, "application/json", grant(1000)), func() {
		r.rotate(thirdJWT)
		r.expect(false, thirdJWT, oldJWT)
	})
	r.set(accepts(newJWT, healthy))
	r.expect(false, newJWT)
}

func TestJWTFallbackKeepsLaterJWTAfterSlowSuccess(t *testing.T) {
	r := newKeyRotation(t)
	r.slowRequest(sends(200, "application/json", grant(1000)), func() {
		r.set(accepts(newJWT, healthy))
		r.rotate(newJWT)
		r.expect(false, newJWT)
	})
	r.rotate(thirdJWT)
	r.expect(false, thirdJWT, newJWT)
}

func TestJWTFallbackRetriesSlow401AfterRefresh(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.slowRequest(rejects(problem(typeUnauthenticated, 401)), func() {
		r.expect(false, newJWT, oldJWT)
		r.rotate(newerJWT)
	})
	if found := tokensOf(r.requests("GET", "/slow")); found != newJWT+" "+newerJWT+" "+oldJWT {
		t.Fatal(found)
	}
}

func TestJWTFallbackRetriesSlow401OnceItsJWTIsAccepted(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.slowRequest(rejects(problem(typeUnauthenticated, 401)), func() {
		r.set(accepts(newJWT, healthy))
		r.expect(false, newJWT)
	})
}

func TestJWTFallbackCountsEventStreamAsAccepted(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.set(func(*received) responder { return r.queues(placeOne) })
	watcher, err := r.client.Watch(ctx, "a")
	if err != nil {
		t.Fatal(err)
	}
	watcher.Close()
	r.set(accepts(newJWT, healthy))
	r.rotate(thirdJWT)
	r.expect(false, thirdJWT, newJWT)
}

func TestJWTFallbackIgnoresForbiddenRequest(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.set(func(*received) responder { return rejects(problem("forbidden", 403)) })
	r.expect(true, newJWT)
}

func TestJWTFallbackEndsWithAccessToken(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.expect(false, newJWT, oldJWT)
	r.rotate("access-token")
	r.expect(true, "access-token")
	r.set(accepts("access-token", healthy))
	r.expect(false, "access-token")
	r.rotate(newerJWT)
	r.expect(true, newerJWT)
}

func TestJWTFallbackRetriesConcurrentRequests(t *testing.T) {
	const count = 3
	r := newKeyRotation(t)
	r.rotate(newJWT)
	var together sync.WaitGroup
	together.Add(count)
	r.set(func(request *received) responder {
		if tokenOf(request) == newJWT {
			together.Done()
			together.Wait()
		}
		return accepts(oldJWT, healthy)(request)
	})
	results := make(chan error, count)
	for i := 0; i < count; i++ {
		go func() {
			_, err := r.client.Inspect(ctx, "a")
			results <- err
		}()
	}
	for i := 0; i < count; i++ {
		if err := <-results; err != nil {
			t.Fatal(err)
		}
	}
}

func TestJWTFallbackWhenWaitReconnects(t *testing.T) {
	r := newKeyRotation(t)
	var isQueued atomic.Bool
	r.set(accepts(oldJWT, func(request *received) responder {
		if isQueued.Swap(true) {
			return healthy(request)
		}
		r.rotate(newJWT)
		return streams("queued", placeOne)
	}))
	defer mustLock(t, r.client, Wait(time.Minute)).Release(ctx)
	found := tokensOf(r.requests("POST", "/locks/"))
	if found != oldJWT+" "+newJWT+" "+oldJWT || len(requestIDs(r.node)) != 1 {
		t.Fatal(found)
	}
}

func TestJWTFallbackWhenWatchOpens(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.set(accepts(oldJWT, func(*received) responder { return sends(http.StatusOK, eventStreamType, ": ping\n\n") }))
	watcher, err := r.client.Watch(ctx, "a")
	if err != nil {
		t.Fatal(err)
	}
	watcher.Close()
}

func TestRunningKeyFetchStartsFallback(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.set(func(request *received) responder {
		if tokenOf(request) == oldJWT {
			return healthy(request)
		}
		fetching := problem("jwt-undecided", 503)
		fetching["detail"] = "the keys are being fetched"
		return rejects(fetching)
	})
	r.expect(false, newJWT, oldJWT)
}
