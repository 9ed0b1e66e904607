//go:build !go1.20

package oarlock

import "context"

// withCause returns a cancellable context. Contexts have no cause before Go 1.20, so callers must
// use Lock.Err.
func withCause(parent context.Context) (context.Context, func(error)) {
	ctx, cancel := context.WithCancel(parent)
	return ctx, func(error) { cancel() }
}
