package oarlock

import (
	"crypto/tls"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"
)

// replace replaces a file atomically, as a tool that rotates credentials does.
func replace(t testing.TB, path, text string) {
	t.Helper()
	if err := os.Rename(written(t, text), path); err != nil {
		t.Fatal(err)
	}
}

// tokens is a mock node that accepts one access token, and the token file of its clients.
type tokens struct {
	*node
	path  string
	mutex sync.Mutex
	valid string
}

func newTokens(t testing.TB, handler func(*received) responder) *tokens {
	t.Helper()
	known := &tokens{path: filepath.Join(t.TempDir(), "token"), valid: "Bearer old"}
	replace(t, known.path, "old")
	known.node = newNode(t, func(request *received) responder {
		known.mutex.Lock()
		defer known.mutex.Unlock()
		if request.header.Get("Authorization") != known.valid {
			return rejects(problem(typeUnauthenticated, 401).with(fields{"detail": "this token was revoked"}))
		}
		return handler(request)
	})
	return known
}

func (k *tokens) client(t testing.TB) *Client {
	t.Helper()
	t.Setenv("OARLOCK_TOKEN_FILE", k.path)
	return newClient(t, k.endpoint)
}

// revoke makes the node accept only the new token.
func (k *tokens) revoke() {
	k.mutex.Lock()
	defer k.mutex.Unlock()
	k.valid = "Bearer new"
}

// shownNew counts the matching requests that presented the new token.
func (k *tokens) shownNew(method, part string) int {
	count := 0
	for _, request := range k.requests(method, part) {
		if request.header.Get("Authorization") == "Bearer new" {
			count++
		}
	}
	return count
}

func TestLockSurvivesTokenRotation(t *testing.T) {
	withEscalation(t, []float64{6, 30}, func(t testing.TB, ttl time.Duration) {
		node := newTokens(t, healthy)
		lock := mustLock(t, node.client(t), TTL(ttl))
		// The token is revoked before its replacement is available.
		node.revoke()
		eventually(t, "a renewal is refused", func() bool { return len(node.requests("POST", "renew")) > 0 })
		replace(t, node.path, "new")
		eventually(t, "it is renewed", func() bool { return node.shownNew("POST", "renew") > 1 })
		if err := lock.Err(); err != nil {
			t.Fatal(err)
		}
	})
}

// The node may end the wait before it has sent a queued event.
func TestTokenRotationBeforeTheQueuedEventKeepsTheRequestID(t *testing.T) {
	var known *tokens
	known = newTokens(t, func(request *received) responder {
		if request.header.Get("Authorization") == "Bearer new" {
			return healthy(request)
		}
		go known.revoke()
		return rejects(problem(typeUnauthenticated, 401).with(fields{"outcome": "unknown"}))
	})
	client, next := known.client(t), written(t, "new")
	go func() {
		for len(known.requests("POST", "/locks/")) < 3 {
			time.Sleep(5 * time.Millisecond)
		}
		_ = os.Rename(next, known.path)
	}()
	mustLock(t, client, Wait(time.Minute))
	if ids := requestIDs(known.node); len(ids) != 1 {
		t.Fatalf("the place belongs to one id, and not %v", ids)
	}
}

func TestTokenRotationKeepsTheQueuePosition(t *testing.T) {
	var known *tokens
	revoked := make(chan struct{})
	known = newTokens(t, func(request *received) responder {
		if !request.isStream() || request.header.Get("Authorization") == "Bearer new" {
			return healthy(request)
		}
		return func(response http.ResponseWriter, request *http.Request) {
			streams("queued", placeOne)(response, request)
			response.(http.Flusher).Flush()
			<-revoked
			// The node cannot tell whether the request was applied.
			gone := problem(typeUnauthenticated, 401).with(fields{"outcome": "unknown"})
			streams("refused", gone)(response, request)
		}
	})
	mustLock(t, known.client(t), Wait(time.Minute), OnWait(func(Place) {
		// The token is revoked before its replacement is available.
		known.revoke()
		close(revoked)
		eventually(t, "it is refused", func() bool { return len(known.requests("POST", "/locks/")) > 1 })
		replace(t, known.path, "new")
	}))
	if ids := requestIDs(known.node); len(ids) != 1 || known.shownNew("POST", "/locks/") == 0 {
		t.Fatalf("the place belongs to one id, and not %v", ids)
	}
}

// outlivesItsToken returns a client whose token is rotated while a node handles its first request.
// The node rejects the old token with outcome, and responds to the new token with later.
func outlivesItsToken(t testing.TB, outcome string, later responder) *Client {
	t.Helper()
	path, next := written(t, "old"), written(t, "new")
	node := newNode(t, func(request *received) responder {
		if request.header.Get("Authorization") == "Bearer new" {
			return later
		}
		_ = os.Rename(next, path)
		return rejects(problem(typeUnauthenticated, 401).with(fields{"outcome": outcome}))
	})
	t.Setenv("OARLOCK_TOKEN_FILE", path)
	return newClient(t, node.endpoint)
}

func TestTokenRotationPreservesAnUnknownOutcome(t *testing.T) {
	for name, options := range map[string][]LockOption{"lock": nil, "wait": {Wait(time.Millisecond)}} {
		t.Run(name, func(t *testing.T) {
			for outcome, isOpen := range map[string]bool{"unknown": true, "not_done": false} {
				withEscalation(t, []float64{0.5, 4, 15}, func(t testing.TB, timeout time.Duration) {
					client := outlivesItsToken(t, outcome, rejects(problem("quota-exceeded", 429)))
					client.timeout = timeout
					_, err := client.Lock(ctx, "a", options...)
					if err == nil || errors.Is(err, ErrUnknown) != isOpen {
						t.Fatalf("%s: %v", outcome, err)
					}
				})
			}
		})
	}
}

func TestUnknownOutcomeOfARejectedTokenLastsUntilTheDeadline(t *testing.T) {
	withEscalation(t, []float64{0.5, 4, 15}, func(t testing.TB, timeout time.Duration) {
		client := outlivesItsToken(t, "unknown", rejects(problem("no-leader", 503)))
		client.timeout = timeout
		_, err := client.Lock(ctx, "a", Wait(time.Millisecond))
		wants(t, err, ErrUnknown, "")
	})
}

func TestFinalResponseResolvesTheOutcomeOfARejectedToken(t *testing.T) {
	mustLock(t, outlivesItsToken(t, "unknown", streams("granted", grant(30_000))), Wait(time.Minute))
	_, err := outlivesItsToken(t, "unknown", rejects(problem(typeWaitTimeout, 409))).Lock(ctx, "a", Wait(time.Minute))
	wants(t, err, ErrWaitTimeout, "")
}

func TestRevokedTokenIsReportedAsTheLossReason(t *testing.T) {
	withEscalation(t, []float64{2, 20}, func(t testing.TB, ttl time.Duration) {
		node := newTokens(t, healthy)
		lock := mustLock(t, node.client(t), TTL(ttl))
		node.revoke()
		<-lock.Context().Done()
		wants(t, lock.Err(), ErrLost, "this token was revoked")
	})
}

func TestTokenFileIsReloadedPeriodically(t *testing.T) {
	node := newTokens(t, healthy)
	client := node.client(t)
	replace(t, node.path, "new")
	mustLock(t, client)
	client.nodes.credentials.mutex.Lock()
	client.nodes.credentials.readAt -= reloadInterval
	client.nodes.credentials.mutex.Unlock()
	eventually(t, "the new token is shown", func() bool {
		_, _ = client.Inspect(ctx, "a")
		return node.shownNew("GET", "/locks/") > 0
	})
}

func TestPartiallyWrittenTokenFileIsIgnored(t *testing.T) {
	node := newTokens(t, healthy)
	client := node.client(t)
	for _, text := range []string{"", "two words"} {
		replace(t, node.path, text)
		credentials := client.nodes.credentials
		if first := credentials.get(); credentials.hasChanged(first) || first.token != "old" {
			t.Fatalf("%q counts as a token", text)
		}
	}
	replace(t, node.path, "new")
	node.revoke()
	mustLock(t, client)
}

func TestRotatedCertificateIsPresented(t *testing.T) {
	server, serverKey := newCertificate(t)
	old, oldKey := newCertificate(t)
	renewed, renewedKey := newCertificate(t)
	cert, key := written(t, old), written(t, oldKey)
	endpoint := newSecureNode(t, server+renewed, serverKey, tls.RequireAndVerifyClientCert)
	client, err := New(Options{Endpoints: []string{endpoint}, CA: server, Cert: cert, Key: key, ErrorLog: quiet})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := client.Inspect(ctx, "a"); err == nil || !strings.Contains(err.Error(), "certificate") {
		t.Fatalf("the old one is refused: %v", err)
	}
	// For a moment, the certificate and the key do not match.
	replace(t, cert, renewed)
	if _, err := client.Inspect(ctx, "a"); err == nil {
		t.Fatal("there is no usable certificate")
	}
	replace(t, key, renewedKey)
	if _, err := client.Inspect(ctx, "a"); err != nil {
		t.Fatal(err)
	}
}

func TestRejectionNamesEmptyTokenFile(t *testing.T) {
	known := newTokens(t, healthy)
	replace(t, known.path, "\n")
	for _, wait := range []time.Duration{0, time.Minute} {
		_, err := known.client(t).Lock(ctx, "a", Wait(wait))
		if !isUnauthenticated(err) || !strings.Contains(err.Error(), known.path+" is empty") {
			t.Fatal(err)
		}
	}
}
