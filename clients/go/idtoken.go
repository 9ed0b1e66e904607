package oarlock

import (
	"context"
	"errors"
	"log"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
)

// GitHub's ID tokens last five minutes, which is less than many deployments. A goroutine therefore
// fetches a new one after half of that time. Requests only read the latest token, so an issuer that
// is down or hangs cannot delay a renewal. The cluster accepts an expired token for leases and waits
// that already exist. If it rejects a token as expired, for example because the issuer has retired
// its key, the goroutine fetches the next one early.
const (
	// Bounds of the exponential backoff after a failed fetch. A fetch that hangs and the longest
	// backoff together take less than 10 s, which bounds the recovery from an outage of the issuer.
	idTokenBackoffMin, idTokenBackoffMax = 250 * time.Millisecond, 4 * time.Second
	// Limits of the retries for the first token.
	firstIDTokenAttemptsMax, firstIDTokenRetriesFor = 5, 12 * time.Second
	// idTokenRefreshMin is the minimum time between two refreshes.
	idTokenRefreshMin = 500 * time.Millisecond
)

// idTokenRefresher provides the latest ID token. A Client need not be closed, so the goroutine also
// stops when this value is garbage-collected, and must not refer to it.
type idTokenRefresher struct {
	*idTokenState
	stop context.CancelFunc
}

type idTokenState struct {
	// tokens receives each new token.
	tokens *jwtFallback
	// isRejected is true if the cluster has rejected a token as expired since the last fetch.
	isRejected atomic.Bool

	mutex sync.Mutex
	// err is the error of the last refresh, if it failed.
	err error
}

// startIDTokenRefresher blocks until it has the first token.
func startIDTokenRefresher(request *idTokenRequest, tokens *jwtFallback, logger *log.Logger) (*idTokenRefresher, error) {
	first, err := fetchFirstIDToken(request)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	tokens.replace(first.value)
	state := &idTokenState{tokens: tokens}
	go state.refresh(ctx, request, first.lifetime, logger)
	refresher := &idTokenRefresher{state, stop}
	runtime.SetFinalizer(refresher, func(unused *idTokenRefresher) { unused.stop() })
	return refresher, nil
}

func fetchFirstIDToken(request *idTokenRequest) (idToken, error) {
	ends := sinceBoot() + firstIDTokenRetriesFor
	for attempt, backoff := 1, idTokenBackoffMin; ; attempt, backoff = attempt+1, 2*backoff {
		token, err := request.send(context.Background())
		if !errors.Is(err, ErrUnreachable) || attempt == firstIDTokenAttemptsMax || sinceBoot()+backoff > ends {
			return token, err
		}
		sleep(context.Background(), backoff)
	}
}

// refresh replaces the token until ctx is done. lifetime is that of the current token.
func (s *idTokenState) refresh(ctx context.Context, request *idTokenRequest, lifetime time.Duration, logger *log.Logger) {
	due, backoff := sinceBoot()+max(lifetime/2, idTokenRefreshMin), idTokenBackoffMin
	earliest := sinceBoot() + idTokenRefreshMin
	nextFetch := func() time.Duration {
		if s.isRejected.Load() {
			return min(earliest, due)
		}
		return due
	}
	for sleepUntil(ctx, nextFetch) {
		pause := idTokenRefreshMin
		if sinceBoot() < due {
			// If the cluster rejects the new tokens too, the issuer must not be flooded.
			pause = idTokenBackoffMax
		}
		token, err := request.send(ctx)
		s.mutex.Lock()
		if s.err = err; err == nil {
			s.isRejected.Store(false)
			s.tokens.replace(token.value)
		}
		s.mutex.Unlock()
		if err == nil {
			due, backoff = sinceBoot()+max(token.lifetime/2, idTokenRefreshMin), idTokenBackoffMin
			earliest = sinceBoot() + pause
			continue
		}
		if backoff == idTokenBackoffMin && ctx.Err() == nil {
			// A blocked log must not stop the refreshes.
			go logger.Printf("%v; continuing with the previous one", err)
		}
		due, backoff = sinceBoot()+backoff, min(2*backoff, idTokenBackoffMax)
		earliest = due
	}
}

// status describes why there is no newer token.
func (s *idTokenState) status() string {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.err == nil {
		return "waiting for a new ID token"
	}
	return unprefixed(s.err)
}
