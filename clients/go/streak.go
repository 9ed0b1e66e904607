package oarlock

import (
	"sync"
	"time"
)

// rejectionStreak is an unbroken series of attempts that one other cluster has rejected. All calls of
// a binding share it, because the calls of a busy client spend most of their time in its queues, where
// they observe nothing. Any other result of any attempt ends the streak.
type rejectionStreak struct {
	mutex sync.Mutex
	// since is the time of the first rejection.
	since    time.Time
	mismatch clusterMismatch
	// addresses has the addresses that have sent a rejection, by endpoint. It is nil without a streak.
	addresses map[string][]string
}

// record extends or ends the streak with the result of an attempt.
func (s *rejectionStreak) record(done *attempt) {
	failure := failureOf(done.err)
	switch {
	case failure.isInterrupted && !done.isSilent():
		// The node had no time to respond, so the attempt has no result.
	case failure.mismatch == nil || failure.mismatch.own == failure.mismatch.other:
		s.end()
	default:
		address, _ := done.address.Load().(string)
		s.add(*failure.mismatch, done.endpoint, address)
	}
}

func (s *rejectionStreak) add(mismatch clusterMismatch, endpoint, address string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.addresses == nil || s.mismatch != mismatch {
		s.since, s.mismatch, s.addresses = time.Now(), mismatch, map[string][]string{}
	}
	if !contains(s.addresses[endpoint], address) {
		s.addresses[endpoint] = append(s.addresses[endpoint], address)
	}
}

func (s *rejectionStreak) end() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.addresses = nil
}

// replacement returns the mismatch and true if the streak has lasted for the client's timeout, and
// includes every address of every endpoint.
func (s *rejectionStreak) replacement(n *nodes, timeout time.Duration) (clusterMismatch, bool) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	// A call gets its first rejection one round trip after its start, but must be able to change the
	// cluster without the help of other calls.
	firstRoundTrip := minDuration(time.Second, timeout/4)
	if s.addresses == nil || time.Since(s.since) < timeout-firstRoundTrip {
		return clusterMismatch{}, false
	}
	for _, endpoint := range n.settings.endpoints {
		if !n.resolver.coversEndpoint(s.addresses[endpoint], endpoint, timeout) {
			return clusterMismatch{}, false
		}
	}
	return s.mismatch, true
}
