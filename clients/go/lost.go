package oarlock

import "fmt"

// LostError describes the loss of a lock. It matches ErrLost. If the lock was lost before the call
// that acquired it could return it, the error also matches ErrUnknown.
type LostError struct {
	// Lock is the name of the lock. For multiple locks, it is the one that the cluster reported, or
	// else the first.
	Lock string
	// How is the way in which the lease ended according to the cluster: "forced", "expired",
	// "released" or "handed-over". It is empty if the client reached its own deadline first.
	How string
	// Reason is the reason that the operator gave for a force release, and is otherwise empty.
	Reason string

	cause, message string
	isBeforeWork   bool
	// rejection is the response that reported the loss. It is nil if the client's deadline passed first.
	rejection *Refused
}

func (e *LostError) Error() string { return errorPrefix + escapeLine(e.message) }

// Unwrap returns ErrLost.
func (e *LostError) Unwrap() error { return ErrLost }

// Is lets errors.Is match the error of a failed acquire with ErrUnknown.
func (e *LostError) Is(target error) bool { return e.isBeforeWork && target == ErrUnknown }

// beforeWork returns the error of an acquire that has failed because of this loss.
func (e LostError) beforeWork(spec *lockSpec, advice string) *LostError {
	e.isBeforeWork = true
	e.message = fmt.Sprintf("lock %s was granted, but lost before it could be used (%s); no work has started; %s",
		spec.names(), e.cause, advice)
	return &e
}

// lossCauses has the message for each value of "how" in a lease-gone error.
var lossCauses = map[string]string{
	"forced":      "it was force-released",
	"expired":     "its lease expired",
	"released":    "another client released it by lease ID or holder name",
	"handed-over": "it was handed over to another client",
}

// newLostError returns the loss of a grant, given its first lock and the formatted names of all.
func newLostError(first, names, cause string) *LostError {
	return &LostError{Lock: first, cause: cause, message: fmt.Sprintf(
		"lock %s was lost: %s; stop the work and check its writes, because another client may hold the lock",
		names, cause)}
}

// loss returns the loss that the rejection of a request for a lease implies.
func (r *Refused) loss(first, names string) *LostError {
	cause, reason := lossCauses[r.How], r.forceReason()
	switch {
	case cause == "":
		cause = r.Detail
	case reason != "":
		cause += ": " + reason
	}
	lost := newLostError(first, names, cause)
	lost.How, lost.Reason, lost.rejection = r.How, reason, r
	if r.Lock != "" {
		lost.Lock = r.Lock
	}
	return lost
}

// forceReason returns the reason of a force release, or "".
func (r *Refused) forceReason() string {
	if r.How != "forced" {
		return ""
	}
	reason, _ := r.Fields["reason"].(string)
	return reason
}
