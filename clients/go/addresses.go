package oarlock

import (
	"context"
	"net"
	"net/http"
	"sort"
	"sync"
	"time"
)

// connectNextAfter is how long to wait for a connection before also dialing the next address of the
// host name.
const connectNextAfter = 300 * time.Millisecond

// route holds the connections to one endpoint. The host name may resolve to multiple nodes; the
// address that failed most recently is tried last.
type route struct {
	settings *settings

	mutex sync.Mutex
	// identity has the credentials that the pooled and fresh transports use.
	identity      *identity
	pooled, fresh *http.Transport
	// failed lists the addresses that failed, oldest failure first.
	failed []string
	// hasSeveral is true if the host name resolves to more than one address.
	hasSeveral bool
}

// transports returns a transport that pools connections, and one that dials for each request.
// Connections with outdated credentials are closed after their last response.
func (r *route) transports(as *identity) (pooled, fresh *http.Transport) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if r.identity != as {
		if r.pooled != nil {
			r.pooled.CloseIdleConnections()
		}
		r.identity, r.pooled, r.fresh = as, r.newTransport(as, true), r.newTransport(as, false)
	}
	return r.pooled, r.fresh
}

// inOrder sorts resolved addresses into the order in which to dial them.
func (r *route) inOrder(found []string) []string {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.hasSeveral = len(found) > 1
	var failed []string
	ranks := map[string]int{}
	for _, address := range r.failed {
		if contains(found, address) {
			failed = append(failed, address)
			ranks[address] = len(failed)
		}
	}
	r.failed = failed
	sort.SliceStable(found, func(i, j int) bool { return ranks[found[i]] < ranks[found[j]] })
	return found
}

// avoid records a failure, so that later requests prefer another address of the host name.
func (r *route) avoid(address string) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	failed := []string{}
	for _, other := range r.failed {
		if other != address {
			failed = append(failed, other)
		}
	}
	r.failed = append(failed, address)
	if r.hasSeveral {
		r.pooled.CloseIdleConnections()
	}
}

// connect returns a connection to the first address that accepts one. It dials the next address as
// soon as the previous one fails or is slow.
func connect(ctx context.Context, network string, addresses []string) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		connection net.Conn
		err        error
	}
	results := make(chan result)
	dial := func(address string) {
		connection, err := new(net.Dialer).DialContext(ctx, network, address)
		select {
		case results <- result{connection, err}:
		case <-ctx.Done():
			if err == nil {
				connection.Close()
			}
		}
	}
	var err error
	for running := 0; running > 0 || len(addresses) > 0; {
		var slow <-chan time.Time
		if len(addresses) > 0 {
			go dial(addresses[0])
			running++
			addresses = addresses[1:]
			slow = time.After(connectNextAfter)
		}
		select {
		case done := <-results:
			running--
			if done.err == nil {
				return done.connection, nil
			}
			err = done.err
		case <-slow:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return nil, err
}
