package oarlock

import "time"

var start = time.Now()

// sinceStart returns the monotonic time since the process started. It is always positive, so that a
// zero deadline is always in the past.
func sinceStart() time.Duration { return time.Since(start) + 1 }
