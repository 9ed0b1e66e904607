package oarlock

import (
	"strings"
	"sync"
	"time"
)

// fallbackDuration is the duration of one fallback. The cluster fetches an issuer's keys at most
// once in this time.
const fallbackDuration = 30 * time.Second

// formerKeyRetention is the time after a change of the key for which the cluster accepts JWTs of the
// former key.
const formerKeyRetention = 24 * time.Hour

// keyFallback keeps running work alive while the cluster does not know the issuer's new signing
// key.
//
// When an issuer starts to sign with a new key, the cluster rejects the new JWTs with 401 until it
// has fetched that key. This can take long if the issuer's key endpoint is down. A client that
// presented only its latest JWT would lose its locks and queue positions, although the cluster
// still accepts the previous JWT for them, even after that JWT has expired.
//
// The client therefore retains the last JWT of the former key. After a 401 for the latest JWT, it
// presents the former JWT for fallbackDuration, and then tries the latest JWT again. A change of
// the key is detected by comparing the JWTs' headers, which specify the key. Nothing is decoded.
type keyFallback struct {
	mutex          sync.Mutex
	latest, former string
	changedAt      time.Duration
	// fallback is the JWT that is presented during a fallback, or empty.
	fallback  string
	startedAt time.Duration
}

// replace sets the latest token. A fallback continues, unless the token is not a JWT.
func (k *keyFallback) replace(token string) {
	k.mutex.Lock()
	defer k.mutex.Unlock()
	switch before, after := jwtHeader(k.latest), jwtHeader(token); {
	case after == "":
		k.former, k.fallback = "", ""
	case k.hasFormer(formerKeyRetention / 2):
		// The cluster may never have accepted a key in between, so a recent former JWT is kept.
	case before != "" && before != after:
		k.former, k.changedAt = k.latest, sinceBoot()
	}
	k.latest = token
}

// presented returns the token for the next request.
func (k *keyFallback) presented() string {
	k.mutex.Lock()
	defer k.mutex.Unlock()
	if sinceBoot()-k.startedAt >= fallbackDuration {
		k.fallback = ""
	}
	if k.fallback != "" {
		return k.fallback
	}
	return k.latest
}

// onUnauthenticated handles a 401 for token. It starts a fallback if that is the latest JWT.
func (k *keyFallback) onUnauthenticated(token string) {
	k.mutex.Lock()
	defer k.mutex.Unlock()
	if token == k.latest && k.fallback == "" && k.hasFormer(formerKeyRetention) {
		k.fallback, k.startedAt = k.former, sinceBoot()
	}
}

func (k *keyFallback) hasFormer(ageMax time.Duration) bool {
	return k.former != "" && sinceBoot()-k.changedAt < ageMax
}

// jwtHeader returns the first segment of a JWT, or "" for any other token.
func jwtHeader(token string) string {
	if jwt.FindString(token) != token {
		return ""
	}
	header, _, _ := strings.Cut(token, ".")
	return header
}
