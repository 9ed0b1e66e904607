//go:build go1.20

package oarlock

import "context"

// withCause returns a cancellable context that reports its cause through context.Cause.
func withCause(parent context.Context) (context.Context, func(error)) {
	ctx, cancel := context.WithCancelCause(parent)
	return ctx, cancel
}
