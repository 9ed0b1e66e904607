package oarlock

import (
	"strings"
	"testing"
)

// The cases in this file need the client's internals. The conformance suite has the others.

// newJWT has another signing key than oldJWT.
var oldJWT, newJWT = testJWT(0), ofNewKey(testJWT(1))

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

// expect sends one request, and checks the token of each attempt.
func (r *keyRotation) expect(tokens ...string) {
	r.t.Helper()
	before := len(r.requests("GET", "/locks/"))
	if _, err := r.client.Inspect(ctx, "a"); err != nil {
		r.t.Fatal(err)
	}
	if found := tokensOf(r.requests("GET", "/locks/")[before:]); found != strings.Join(tokens, " ") {
		r.t.Fatalf("presented %s; expected %v", found, tokens)
	}
}

func TestJWTFallbackReturnsToLatestJWT(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(newJWT)
	r.expect(newJWT, oldJWT)
	r.rotate(newJWT)
	r.expect(oldJWT)
	r.endFallback()
	r.expect(newJWT, oldJWT)
	r.endFallback()
	r.set(accepts(newJWT, healthy))
	r.expect(newJWT)
}

func TestJWTFallbackSkipsUnusedJWT(t *testing.T) {
	r := newKeyRotation(t)
	r.rotate(testJWT(1))
	r.rotate(newJWT)
	r.expect(newJWT, oldJWT)
}
