// Package seam gives package oarlocktest access to internals of package oarlock, which are not part
// of its API. Package oarlock sets these functions when it is initialized. A client has the type any
// here, because this package cannot import oarlock.
package seam

import (
	"net/http"
	"time"
)

var (
	// NewClient returns an *oarlock.Client that ignores the environment and logs nothing. If
	// transport is not nil, it carries all requests. A timeout of zero selects the default.
	NewClient func(endpoint string, transport http.RoundTripper, timeout time.Duration) (any, error)
	// RenewNow renews every lease that this process holds on a lock, and returns when each renewal
	// has finished. A revoked lease is then known to be lost.
	RenewNow func(name string)
	// StopRenewals marks all locks of a client as released, without sending a request. It also
	// ends the background retries of releases.
	StopRenewals func(client any)
)
