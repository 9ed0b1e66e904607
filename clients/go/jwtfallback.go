package oarlock

import (
	"sync"
	"time"
)

// fallbackDuration is the duration of one fallback. The cluster fetches an issuer's keys at most
// once in this time.
const fallbackDuration = 30 * time.Second

// numberedToken is a token, with a serial number that is higher for tokens that the client got
// later.
type numberedToken struct {
	value  string
	serial int
}

// jwtFallback keeps running work alive while the cluster does not know the issuer's new signing
// key.
//
// When an issuer starts to sign with a new key, the cluster rejects the new JWTs with 401 until it
// has fetched that key. This can take long if the issuer's key endpoint is down. A client that
// presented only its latest JWT would lose its locks and queue positions, although the cluster
// still accepts an older JWT for them, even after that JWT has expired.
//
// The client therefore retains the last JWT that the cluster accepted. After a 401 for the latest
// JWT, it presents the accepted JWT for fallbackDuration, or until it gets a new token.
type jwtFallback struct {
	mutex  sync.Mutex
	latest numberedToken
	// accepted is the last accepted JWT, or else the first JWT. If the latest token is not a JWT,
	// this is the latest token, so there is no fallback from or to an access token.
	accepted numberedToken
	// endsAt is the end of the fallback on the lease clock, or zero.
	endsAt time.Duration
}

func newJWTFallback(token string) *jwtFallback {
	first := numberedToken{value: token}
	return &jwtFallback{latest: first, accepted: first}
}

// replace sets the latest token. A new token ends a fallback, because it may be accepted.
func (f *jwtFallback) replace(token string) {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	if token == f.latest.value {
		return
	}
	f.latest, f.endsAt = numberedToken{token, f.latest.serial + 1}, 0
	if !isJWT(token) || !isJWT(f.accepted.value) {
		f.accepted = f.latest
	}
}

// presented returns the token for the next request.
func (f *jwtFallback) presented() numberedToken {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	if sinceBoot() < f.endsAt {
		return f.accepted
	}
	return f.latest
}

func (f *jwtFallback) lastAccepted() numberedToken {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	return f.accepted
}

// onAccepted handles a success for token. A slow response does not displace a later token.
func (f *jwtFallback) onAccepted(token numberedToken) {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	if token.serial > f.accepted.serial {
		f.accepted = token
	}
}

// onNotAccepted handles a 401 for token, or a 503 because its key is being fetched. It starts a
// fallback if token is the latest JWT.
func (f *jwtFallback) onNotAccepted(token string) {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	if now := sinceBoot(); token == f.latest.value && token != f.accepted.value && now >= f.endsAt {
		f.endsAt = now + fallbackDuration
	}
}

func isJWT(token string) bool { return token != "" && jwt.FindString(token) == token }
