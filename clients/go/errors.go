package oarlock

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
)

// What can go wrong, for errors.Is. An error is of its own kind only if a caller would act
// differently; every message says what to do.
var (
	// ErrHeld means that another client holds the lock or waits for it first, or that a freeze keeps
	// new clients out.
	ErrHeld = errors.New("oarlock: another client holds the lock")
	// ErrWaitTimeout means that the lock was not free within the wait. It is an ErrHeld, too.
	ErrWaitTimeout = errors.New("oarlock: the lock was not free in time")
	// ErrNotHeld means that a named holder does not hold the lock that it should hold, or does not
	// exist any more.
	ErrNotHeld = errors.New("oarlock: the holder does not hold the lock")
	// ErrLost means that the lock was held and is not held any more, though it was not released.
	ErrLost = errors.New("oarlock: the lock was lost")
	// ErrReleased is what Lock.Err says after a release.
	ErrReleased = errors.New("oarlock: the lock was released")
	// ErrUnreachable means that no node could answer in time. Nothing was done.
	ErrUnreachable = errors.New("oarlock: no node could answer")
	// ErrUnknown means that the answer was lost: the request may have taken effect, or not.
	ErrUnknown = errors.New("oarlock: the outcome is unknown")
	// ErrSettings means that an option or a variable cannot be used, or would give the access
	// token away.
	ErrSettings = errors.New("oarlock: a setting cannot be used")
)

// explained is an error of one of the kinds above, with a message of its own.
type explained struct {
	kind    error
	message string
}

func (e *explained) Error() string { return "oarlock: " + e.message }
func (e *explained) Unwrap() error { return e.kind }

func explain(kind error, format string, values ...any) error {
	return &explained{kind, fmt.Sprintf(format, values...)}
}

// Types of problems that this package looks at.
const (
	typeHeld          = "lock-held"
	typeFrozen        = "frozen"
	typeWaitTimeout   = "wait-timeout"
	typeLeaseGone     = "lease-gone"
	typeLeaseUnknown  = "lease-unknown"
	typeNotHeld       = "not-held"
	typeHolderUnknown = "holder-unknown"
	// typeUnauthenticated is for a token that is unknown, expired or revoked.
	typeUnauthenticated = "unauthenticated"
	// typeCertificate is made by this package when no node accepts the client certificate.
	typeCertificate = "certificate-refused"
)

// Refused is the answer of a cluster that said no: nothing changed. docs/api/errors.md lists the
// types. A refusal because of another holder is an ErrHeld as well.
type Refused struct {
	// Type is stable and for programs, such as "forbidden".
	Type string `json:"type"`
	// Title names the type for people.
	Title string `json:"title"`
	// Status is the status of the HTTP response.
	Status int `json:"status"`
	// Detail says what to do.
	Detail string `json:"detail"`
	// Outcome is "not_done", or "unknown" if the request may have taken effect.
	Outcome string `json:"outcome"`
	// Lock is the lock that it is about.
	Lock string `json:"lock"`
	// Holders are those who hold the lock, as far as the cluster names them.
	Holders []Holder `json:"holders"`
	// Freezes are what keeps new clients out, if the Type is "frozen".
	Freezes []Freeze `json:"freezes"`
	// How says how a lease ended, such as "expired" or "forced".
	How string `json:"how"`
	// Why says what stands between the request and the lock.
	Why Why `json:"why"`
	// Fields has all fields of the problem.
	Fields map[string]any `json:"-"`

	placeLost bool
}

// refusal reads the body of a problem.
func refusal(body []byte) *Refused {
	refused := &Refused{}
	// A field of another kind than today's leaves the others readable.
	_ = json.Unmarshal(body, refused)
	_ = json.Unmarshal(body, &refused.Fields)
	return refused
}

func (r *Refused) Error() string {
	detail := r.Detail
	if detail == "" {
		detail = r.Type
	}
	switch {
	case r.placeLost:
		detail = "the place in the queue was lost; try again"
	case (r.Type == typeHeld || r.Type == typeFrozen) && r.Why.Text != "":
		detail = fmt.Sprintf("`%s`: %s; pass Wait to stand in the queue", r.Lock, r.Why.Text)
	case r.Type == typeWaitTimeout && r.Why.Text != "":
		detail = fmt.Sprintf(
			"`%s` was not free in time: %s; wait longer, or try again later", r.Lock, r.Why.Text)
	case r.Type == typeUnauthenticated:
		detail += " (Token, OARLOCK_ACCESS_TOKEN; or Cert and Key)"
	}
	return "oarlock: " + detail
}

// Is makes a refusal an ErrHeld, ErrWaitTimeout or ErrNotHeld where it is one.
func (r *Refused) Is(target error) bool {
	timedOut := r.Type == typeWaitTimeout || r.placeLost
	return target == ErrWaitTimeout && timedOut ||
		target == ErrNotHeld && (r.Type == typeNotHeld || r.Type == typeHolderUnknown) ||
		target == ErrHeld && (timedOut || r.Type == typeHeld || r.Type == typeFrozen)
}

// Owners names those who hold the lock: each by its owner, its name, or as "name (owner)".
func (r *Refused) Owners() []string { return ownersOf(r.Holders) }

// isOfOneCopy says that an error is a refusal which says nothing of other copies of the request:
// room is judged for each.
func isOfOneCopy(err error) bool {
	var refused *Refused
	if !errors.As(err, &refused) {
		return false
	}
	return refused.Status == http.StatusTooManyRequests || refused.Outcome == "unknown"
}

// isEnded says that the lease of a request is not there any more.
func (r *Refused) isEnded() bool { return r.Type == typeLeaseGone || r.Type == typeLeaseUnknown }
