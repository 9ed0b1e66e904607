package oarlock

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sort"
	"strings"
	"sync"
	"time"
)

// A DNS lookup takes 5 s if the first name server is down, which is longer than an attempt to
// connect, and it fails if all name servers are down. The addresses of the nodes have rarely changed
// then. A lookup therefore outlives the attempt that started it, and its addresses are kept until
// a name server reports others, or that the name does not exist. Each new connection starts a lookup,
// so a node that has moved is found.
const (
	// lookupWait is the age up to which a lookup is waited for, if there is another address to try.
	lookupWait = 100 * time.Millisecond
	// lookupMax ends a hung lookup, which would otherwise prevent all later lookups of its name.
	lookupMax = time.Minute
)

// resolver looks up the host names that a client connects to, and keeps their last addresses.
type resolver struct {
	settings *settings
	// anyAddress is done once any host has an address.
	anyAddress    context.Context
	setAnyAddress context.CancelFunc

	mutex sync.Mutex
	hosts map[string]*hostEntry
}

// hostEntry has the state of one host name, or of an IP address, which is never looked up.
type hostEntry struct {
	name string
	isIP bool
	// addresses is the result of the last successful lookup, or nil if the name no longer exists.
	addresses []string
	// err is the error of the last lookup that finished.
	err error
	// done is closed when the latest lookup, which began at startedAt, has finished.
	done      chan struct{}
	startedAt time.Time
	isRunning bool
}

func newResolver(settings *settings) *resolver {
	r := &resolver{settings: settings, hosts: map[string]*hostEntry{}}
	r.anyAddress, r.setAnyAddress = context.WithCancel(context.Background())
	for _, endpoint := range settings.endpoints {
		r.entry(r.hostOf(endpoint))
	}
	return r
}

// hostOf returns the host that is dialed for an endpoint. A proxy resolves the endpoint itself.
func (r *resolver) hostOf(endpoint string) string {
	if r.settings.proxy != nil {
		return r.settings.proxy.Hostname()
	}
	address, _, _ := strings.Cut(endpoint, "/")
	host, _, _ := net.SplitHostPort(address)
	return host
}

// entry returns the entry of a host, and creates it if necessary. The caller must hold the mutex.
func (r *resolver) entry(host string) *hostEntry {
	if r.hosts[host] == nil {
		r.hosts[host] = &hostEntry{name: host}
		if _, err := netip.ParseAddr(host); err == nil {
			r.hosts[host].isIP, r.hosts[host].addresses = true, []string{host}
			r.setAnyAddress()
		}
	}
	return r.hosts[host]
}

// resolve returns the addresses for a new connection. The caller must not modify them.
//
// While no host has an address, it waits for the lookup. Otherwise it gives up after lookupWait, so
// that the call continues with the kept addresses, or at another endpoint.
func (r *resolver) resolve(ctx context.Context, host string) ([]string, error) {
	if started := r.refresh(host); started.isRunning {
		select {
		case <-started.done:
		case <-ctx.Done():
		case <-r.anyAddress.Done():
			waitFor(started.done, lookupWait-time.Since(started.startedAt))
		}
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	entry := r.entry(host)
	if entry.addresses == nil {
		return nil, entry.failure()
	}
	return entry.addresses, nil
}

// refresh starts a lookup of host, and returns a copy of its entry. It also looks up all other names
// that have no address yet, so that a later failover does not depend on DNS.
func (r *resolver) refresh(host string) hostEntry {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	wanted := r.entry(host)
	for _, entry := range r.hosts {
		if (entry == wanted || entry.addresses == nil) && !entry.isIP && !entry.isRunning {
			entry.done, entry.startedAt, entry.isRunning = make(chan struct{}), time.Now(), true
			go r.lookUp(entry)
		}
	}
	return *wanted
}

func (r *resolver) lookUp(entry *hostEntry) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupMax)
	defer cancel()
	addresses, err := r.settings.lookUp(ctx, entry.name)
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err == nil && len(addresses) > 0 {
		entry.addresses = addresses
		r.setAnyAddress()
	} else if isNoSuchName(err) {
		entry.addresses = nil
	}
	entry.err, entry.isRunning = err, false
	close(entry.done)
}

// isNoSuchName reports whether a name server has responded that a name has no address.
func isNoSuchName(err error) bool {
	var failure *net.DNSError
	return errors.As(err, &failure) && failure.IsNotFound
}

// hasAddress reports whether an endpoint can be dialed without waiting for a lookup.
func (r *resolver) hasAddress(endpoint string) bool {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.entry(r.hostOf(endpoint)).addresses != nil
}

// awaitAddress waits until an endpoint has an address, its lookup has failed, or ctx is done.
func (r *resolver) awaitAddress(ctx context.Context, endpoint string) {
	if !r.hasAddress(endpoint) {
		select {
		case <-r.refresh(r.hostOf(endpoint)).done:
		case <-ctx.Done():
		}
	}
}

// failures describes each name whose last lookup failed, or whose first one is still running.
func (r *resolver) failures() []string {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	var failures []string
	for _, entry := range r.hosts {
		if entry.err != nil || entry.addresses == nil && entry.isRunning {
			failures = append(failures, entry.failure().Error())
		}
	}
	sort.Strings(failures)
	return failures
}

// failure does not wrap the error of the lookup, because its timeout would be reported as that of a
// node.
func (e *hostEntry) failure() error {
	if e.err != nil {
		return fmt.Errorf("the DNS lookup of %s failed: %v", e.name, e.err)
	}
	return fmt.Errorf("the DNS lookup of %s has not finished", e.name)
}
