//go:build !linux

package oarlock

import "time"

// sinceBoot reads the lease clock. On this platform, the standard library offers nothing better
// than the monotonic clock.
func sinceBoot() time.Duration { return sinceStart() }
