package oarlock

import (
	"context"
	"encoding/json"
	"errors"
	"sync"
	"time"
)

const (
	// renewPauseLeast is the shortest pause between two renewals.
	renewPauseLeast = 5 * time.Millisecond
	// A renewal that is not answered within a tenth of the TTL goes to the next node, too.
	patiencePart                = 10
	patienceLeast, patienceMost = 10 * time.Millisecond, 2 * time.Second
)

// freshParts say when a grant is renewed before it is used: if less of its time is left than the
// first part, and again if the answer was so slow that less than the next part is left.
var freshParts = []float64{0.9, 0.5, 0.25}

// howEnded says for people how a lease ended.
var howEnded = map[string]string{
	"forced":      "it was taken away by force",
	"expired":     "it was not renewed in time",
	"released":    "it was released by its lease id or the name of its holder",
	"handed-over": "it was handed over",
}

// lease is one lease of a grant.
type lease struct {
	Lock        string `json:"lock"`
	LeaseID     string `json:"lease_id"`
	Token       uint64 `json:"token"`
	RemainingMs *int64 `json:"remaining_ms"`
	// until is when it counts as lost without another renewal, by the clock of leases.
	until time.Duration
	// wanted says who waited at the last renewal.
	wanted *Wanted
}

// heldUntil returns when a lease counts as lost: a third of the trust in it is left to stop the work
// before another client can hold the lock.
func heldUntil(sentAt time.Duration, remainingMs *int64) time.Duration {
	trust := trusted(remainingMs)
	if trust == forever {
		return forever
	}
	return sentAt + trust*2/3
}

func leasesOf(answer *answer) ([]*lease, error) {
	var granted struct{ Leases []*lease }
	if err := answer.read(&granted); err != nil {
		return nil, err
	}
	if granted.Leases == nil {
		granted.Leases = []*lease{{}}
		if err := json.Unmarshal(answer.body, granted.Leases[0]); err != nil {
			return nil, err
		}
	}
	for _, lease := range granted.Leases {
		lease.until = heldUntil(answer.sentAt, lease.RemainingMs)
	}
	return granted.Leases, nil
}

// holding are leases that are kept and lost together.
//
//	held ---- release --------------------------> released
//	  \------ not renewed, or taken away -------> lost
//
// Both ends are final. Every look at the state compares it with the clock, so a program that was
// suspended never sees a lock that it may have lost, even before a timer runs again.
type holding struct {
	client *Client
	names  string
	// ttl is how long a lease lives at most without a renewal.
	ttl    time.Duration
	leases []*lease
	// notice is how long before the end of a MaxHold the leases count as lost, or 0 without one.
	notice time.Duration

	mutex sync.Mutex
	// err says why the leases are not held any more.
	err error
	// hindrance is what a node said against the last renewal, while it may still pass.
	hindrance string
	// isLast says that a MaxHold ends the leases, and that no renewal changes that.
	isLast bool
	// ctx ends with the leases, and with the context of the program.
	ctx    context.Context
	cancel func(error)
	// kept ends with the leases alone.
	kept context.Context
	stop context.CancelFunc
}

// newHolding returns leases that were granted just now. Their context is a child of the program's.
func newHolding(program context.Context, client *Client, spec *lockSpec, leases []*lease) *holding {
	held := &holding{client: client, ttl: spec.ttl, leases: leases}
	granted := make([]string, len(leases))
	for i, lease := range leases {
		granted[i] = lease.Lock
	}
	held.names = quoted(granted)
	if maxHold := time.Duration(spec.terms.MaxHoldMs) * time.Millisecond; maxHold > 0 {
		held.ttl = least(spec.ttl, maxHold)
		held.notice, held.isLast = held.ttl/3, maxHold <= spec.ttl
	}
	held.ctx, held.cancel = withCause(program)
	held.kept, held.stop = context.WithCancel(context.Background())
	return held
}

// confirm renews at once if some of the TTL is gone, as after a grant that waited in a queue.
func (h *holding) confirm(ctx context.Context) error {
	ttlMs := h.ttl.Milliseconds()
	whole := heldUntil(0, &ttlMs)
	for _, part := range freshParts {
		if h.left() < time.Duration(float64(whole)*part) {
			if err := h.renew(ctx, h.ttl, true); err != nil {
				return err
			}
		}
	}
	return nil
}

// keep begins to renew and to watch.
func (h *holding) keep() {
	go h.watch()
	go h.renewals()
}

// deadline returns when the leases count as lost without another renewal.
func (h *holding) deadline() time.Duration {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	return h.until()
}

// left returns how long the leases count as held. It may be negative.
func (h *holding) left() time.Duration { return h.deadline() - sinceBoot() }

// until needs the mutex.
func (h *holding) until() time.Duration {
	until := forever
	for _, lease := range h.leases {
		until = least(until, lease.until)
	}
	return until
}

// state returns nil while the leases are held, at this moment.
func (h *holding) state() error {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	if h.err == nil && h.until() <= sinceBoot() {
		reason := "no renewal was acknowledged in time"
		switch {
		case h.isLast:
			reason = "its MaxHold is over"
		case h.hindrance != "":
			reason += " (" + h.hindrance + ")"
		}
		h.end(h.lost(reason))
	}
	return h.err
}

func (h *holding) lost(reason string) error {
	return explain(ErrLost, "%s was lost while in use: %s; another client may hold it, so check what "+
		"this one wrote meanwhile", h.names, reason)
}

// end needs the mutex.
func (h *holding) end(err error) {
	if h.err != nil {
		return
	}
	h.err = err
	h.cancel(err)
	h.stop()
	if err != ErrReleased {
		h.client.warn("%v", err)
	}
}

// release ends the belief in the leases. It returns an error if they were lost before.
func (h *holding) release() error {
	if err := h.state(); err != nil {
		return err
	}
	if err := h.drop(); err != ErrReleased {
		return err
	}
	return nil
}

// drop ends the belief in the leases, and returns why it ended.
func (h *holding) drop() error {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.end(ErrReleased)
	return h.err
}

func (h *holding) watch() {
	sleepUntil(h.kept, h.deadline)
	// Ends the context if no renewal came in time.
	_ = h.state()
}

// renewals keeps the leases: it renews them at a third of their TTL.
func (h *holding) renewals() {
	for {
		// Spread, so that locks that were taken together are not renewed together for ever.
		due := sinceBoot() + most(spread(h.left()/2, 0.7), h.pauseLeast())
		if !sleepUntil(h.kept, func() time.Duration { return due }) {
			return
		}
		err := h.renew(h.kept, h.left(), false)
		var refused *Refused
		switch {
		case err == nil || h.kept.Err() != nil:
		case errors.As(err, &refused):
			reason := howEnded[refused.How]
			if reason == "" {
				reason = refused.Detail
			}
			h.mutex.Lock()
			h.end(h.lost(reason))
			h.mutex.Unlock()
		default:
			h.client.warn("%s was not renewed: %v", h.names, err)
		}
	}
}

// pauseLeast returns the shortest pause until the next renewal. The time that a MaxHold leaves only
// shrinks, and must not hasten the renewals.
func (h *holding) pauseLeast() time.Duration {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	if h.isLast {
		return h.ttl / 3
	}
	return renewPauseLeast
}

// wanted returns who waits for one of the leases.
func (h *holding) wanted() *Wanted {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	for _, lease := range h.leases {
		if lease.wanted != nil {
			return lease.wanted
		}
	}
	return nil
}

// renew renews all leases side by side. A first renewal counts for leases whose time is over.
func (h *holding) renew(ctx context.Context, limit time.Duration, isFirst bool) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	results := make(chan error, len(h.leases))
	for _, one := range h.leases {
		go func(one *lease) { results <- h.renewOne(ctx, one, isFirst) }(one)
	}
	var failure error
	for range h.leases {
		if err := <-results; err != nil && failure == nil {
			failure = err
			cancel()
		}
	}
	return failure
}

func (h *holding) renewOne(ctx context.Context, one *lease, isFirst bool) error {
	patience := least(most(h.ttl/patiencePart, patienceLeast), patienceMost)
	for {
		request := newRequest("POST", "/v1/leases/"+one.LeaseID+"/renew", "remaining_ms", nil)
		request.isRenewal = true
		answer, err := h.client.nodes.ask(ctx, request, patience, nil)
		if err == nil {
			return h.extend(one, answer, isFirst)
		}
		var refused *Refused
		isUnknown := errors.Is(err, ErrUnknown) && ctx.Err() == nil
		if !isUnknown && (!errors.As(err, &refused) || refused.isEnded()) {
			return err
		}
		// Anything else may pass before the trust ends: a quota, or a credential that is renewed now.
		h.client.warn("`%s` is not renewed yet: %v", one.Lock, err)
		if refused != nil {
			h.mutex.Lock()
			h.hindrance = refused.Detail
			h.mutex.Unlock()
		}
		if !sleep(ctx, patience) {
			return err
		}
	}
}

// extend counts a renewal. An answer that comes too late revives nothing.
func (h *holding) extend(one *lease, answer *answer, isFirst bool) error {
	var renewed struct {
		RemainingMs  *int64  `json:"remaining_ms"`
		Waiting      int     `json:"waiting"`
		WantedBy     *Waiter `json:"wanted_by"`
		WaitingBuild *uint64 `json:"waiting_build"`
	}
	if err := answer.read(&renewed); err != nil {
		return err
	}
	h.mutex.Lock()
	defer h.mutex.Unlock()
	one.wanted, h.hindrance = nil, ""
	if renewed.WantedBy != nil {
		one.wanted = &Wanted{renewed.Waiting, *renewed.WantedBy, renewed.WaitingBuild}
	}
	if !isFirst && (h.err != nil || h.until() <= sinceBoot()) {
		return nil
	}
	until := heldUntil(answer.sentAt, renewed.RemainingMs)
	if h.notice > 0 && renewed.RemainingMs != nil {
		until = least(until, answer.sentAt+trusted(renewed.RemainingMs)-h.notice)
		h.isLast = *renewed.RemainingMs < h.ttl.Milliseconds()*9/10
	}
	one.until = most(one.until, until)
	return nil
}
