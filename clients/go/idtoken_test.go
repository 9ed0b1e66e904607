package oarlock

import (
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"testing"
)

// The conformance suite tests the fetches of an ID token.

// testJWT returns a JWT that lasts one second, at a time that is unrelated to the local clock.
func testJWT(number int) string {
	claims := base64.RawURLEncoding.EncodeToString([]byte(`{"iat":1000,"exp":1001}`))
	return fmt.Sprintf("eyJhbGciOiJSUzI1NiJ9.%s.signature-%d", claims, number)
}

func TestJWTIsExtractedFromFile(t *testing.T) {
	token, err := readToken("", written(t, "\ufeff# for CI\r\nTOKEN='"+testJWT(0)+"'\r\n"))
	if err != nil || token != testJWT(0) {
		t.Fatal(token, err)
	}
}

func TestJWTInWrongPlaceIsNotQuoted(t *testing.T) {
	token := testJWT(0)
	for _, options := range []Options{{Endpoints: []string{token}}, {CA: token}, {Proxy: token}, {Audience: token}} {
		if _, err := New(options); err == nil || strings.Contains(err.Error(), "signature") {
			t.Fatal(err)
		}
	}
}

func TestUnusableAudienceIsExplained(t *testing.T) {
	for advice, variables := range map[string]map[string]string{
		"works only in a GitHub Actions job": {},
		"add `permissions: id-token: write`": {"GITHUB_ACTIONS": "true"},
		"conflicts with a token":             {"OARLOCK_ACCESS_TOKEN": "a"},
	} {
		variables["OARLOCK_AUDIENCE"] = "a"
		_, err := readSettings(Options{}, func(name string) string { return variables[name] })
		if !errors.Is(err, ErrSettings) || !strings.Contains(err.Error(), advice) {
			t.Fatal(advice, err)
		}
	}
}

func TestIDTokenIsFetchedSoonAfterIssuerOutage(t *testing.T) {
	if gap := idTokenFetchMax + idTokenBackoffMax; gap >= recoveryMax {
		t.Fatalf("two fetches can start %v apart", gap)
	}
}

func TestAudienceOptionSelectsIDToken(t *testing.T) {
	variables := map[string]string{githubURLVariable: "https://ci.example/t?v=2", githubTokenVariable: "secret"}
	found, err := readSettings(Options{Audience: "a"}, func(name string) string { return variables[name] })
	if err != nil || found.idToken.url != "https://ci.example/t?v=2&audience=a" {
		t.Fatal(found, err)
	}
}

func TestJWTInRejectionIsMasked(t *testing.T) {
	revoked := problem(typeUnauthenticated, 401).with(fields{"detail": testJWT(0) + " is revoked"})
	node := newNode(t, func(*received) responder { return rejects(revoked) })
	client := newClient(t, node.endpoint)
	var rejection *Refused
	if _, err := client.Lock(ctx, "a"); !errors.As(err, &rejection) || rejection.Detail != "[JWT] is revoked" {
		t.Fatal(err)
	}
}
