package oarlock

import (
	"context"
	"errors"
	"net/url"
	"sort"
	"time"
)

const holderTTLMost = 366 * 24 * time.Hour

// repeatAfter is when a longer wait than one request allows is repeated, which keeps its place. It is
// shorter in tests.
var repeatAfter = waitOnceMost / 2

// NamedHolder is a holder whose locks outlive this process. Each client with its name and the same
// access token or certificate is this holder. Its locks end when it releases them, or when no client
// has used the name for its TTL.
type NamedHolder struct {
	client *Client
	name   string
}

// Grant is a lock that a named holder holds.
type Grant struct {
	Lock  string `json:"lock"`
	Token uint64 `json:"token"`
	// Freeze is what is frozen, if the holder holds a freeze instead of a lock.
	Freeze string `json:"freeze"`
}

// Waiting is the place of a named holder in a queue.
type Waiting struct {
	Lock     string `json:"lock"`
	Position int    `json:"position"`
}

// HolderState is what a named holder has. The times are nil if it has no TTL.
type HolderState struct {
	TTLMs       *int64    `json:"ttl_ms"`
	RemainingMs *int64    `json:"remaining_ms"`
	Leases      []Grant   `json:"leases"`
	Waiting     []Waiting `json:"waiting"`
}

// Holder returns the holder with this name, or for "" the one that OARLOCK_AS names. It sends nothing
// yet.
func (c *Client) Holder(name string) *NamedHolder {
	if name == "" {
		name = c.who.holder
	}
	return &NamedHolder{client: c, name: name}
}

// Name returns the name of the holder.
func (h *NamedHolder) Name() string { return h.name }

// Acquire takes a lock for the holder. Nothing renews it in the background. The holder lives for ttl
// after each use of its name: up to 366 days, or Forever. The options TTL, As and Unnamed have no
// effect.
//
// A repeat returns the same token, and its options replace the earlier ones. So the end of ctx releases
// nothing: call Release if the holder should not have the lock.
func (h *NamedHolder) Acquire(
	ctx context.Context, lock string, ttl time.Duration, options ...LockOption,
) (*Grant, error) {
	kept := who{owner: h.client.who.owner, isKept: true}
	spec, err := newLockSpec(kept, []Claim{{Name: lock}}, false, with(options, As(h.name), TTL(ttl)))
	if err != nil {
		return nil, err
	}
	answer, err := h.ask(ctx, spec)
	if err != nil {
		if ctx.Err() != nil && !errors.As(err, new(*Refused)) {
			return nil, spec.givenUp(ctx.Err())
		}
		return nil, err
	}
	grant := &Grant{}
	return grant, answer.read(grant)
}

// with returns options followed by more, and leaves the slice of the caller alone.
func with(options []LockOption, more ...LockOption) []LockOption {
	return append(append([]LockOption(nil), options...), more...)
}

func (h *NamedHolder) ask(ctx context.Context, spec *lockSpec) (*answer, error) {
	if spec.wait == 0 {
		ctx, cancel := context.WithTimeout(ctx, h.client.timeout)
		defer cancel()
		return h.client.askOnce(ctx, spec, spec.request(0), nil)
	}
	for until := spec.waitsUntil(); ; {
		left := most(until-sinceBoot(), time.Millisecond)
		limit := repeatAfter
		if left <= waitOnceMost {
			limit = left + h.client.timeout
		}
		limited, cancel := context.WithTimeout(ctx, limit)
		answer, err := h.client.nodes.wait(limited, spec.request(least(left, waitOnceMost)), spec.report)
		isDue := left > waitOnceMost && limited.Err() != nil
		cancel()
		var refused *Refused
		isLost := errors.As(err, &refused) && refused.isEnded() && refused.How != "released"
		if err == nil || ctx.Err() != nil || sinceBoot() >= until || !(isDue || isLost) {
			return answer, err
		}
	}
}

// Renewal says more about the renewal of a named holder.
type Renewal struct {
	// Lock is a lock that the holder has to hold.
	Lock string
	// TTL replaces the TTL of the holder, unless it is 0.
	TTL time.Duration
}

// Renew renews all locks of the holder, and returns what it has. The error is an ErrNotHeld if the
// holder has ended, or does not hold the lock that the renewal names.
func (h *NamedHolder) Renew(ctx context.Context, renewal Renewal) (*HolderState, error) {
	body := map[string]any{}
	if renewal.Lock != "" {
		body["lock"] = renewal.Lock
	}
	if renewal.TTL != 0 {
		if err := checkHolderTTL(renewal.TTL); err != nil {
			return nil, err
		}
		body["ttl_ms"] = ttlField(renewal.TTL)
	}
	state := &HolderState{}
	if err := h.call(ctx, "renew", "leases", body, state); err != nil {
		return nil, err
	}
	return state, nil
}

// Release releases one lock of the holder or leaves its queue, and reports whether there was anything
// to end. It may be repeated. Programs that still work under the lock lose it.
func (h *NamedHolder) Release(ctx context.Context, lock string) (bool, error) {
	claim := Claim{Name: lock}
	if err := claim.check(); err != nil {
		return false, err
	}
	locks, err := h.release(ctx, map[string]any{"lock": lock})
	return len(locks) > 0, err
}

// ReleaseAll releases all locks of the holder, leaves its queues, and returns the names of these locks.
// It may be repeated.
func (h *NamedHolder) ReleaseAll(ctx context.Context) ([]string, error) {
	return h.release(ctx, map[string]any{})
}

func (h *NamedHolder) release(ctx context.Context, body map[string]any) ([]string, error) {
	var ended struct{ Released []Grant }
	if err := h.call(ctx, "release", "released", body, &ended); err != nil {
		return nil, err
	}
	var locks []string
	for _, one := range ended.Released {
		if one.Freeze == "" && !contains(locks, one.Lock) {
			locks = append(locks, one.Lock)
		}
	}
	sort.Strings(locks)
	return locks, nil
}

func (h *NamedHolder) call(ctx context.Context, verb, expects string, body map[string]any, into any) error {
	if err := checkHolder(h.name); err != nil {
		return err
	}
	body["as"] = h.name
	request := newRequest("POST", "/v1/holders/"+verb, expects, body)
	// A late copy could undo a newer TTL, or end a lock that the next job took under the same name.
	_, setsTTL := body["ttl_ms"]
	request.once = setsTTL || verb == "release"
	return h.client.call(ctx, request, into)
}

// settleInheritedName drops the name of OARLOCK_AS from a request, unless that holder has one of the
// locks or waits for it. Goroutines that used the name for other locks would share them.
func (c *Client) settleInheritedName(ctx context.Context, spec *lockSpec) error {
	if spec.holder == "" || !spec.isInherited || spec.isHeld {
		return nil
	}
	var state HolderState
	path := "/v1/holders?as=" + url.QueryEscape(spec.holder)
	err := c.call(ctx, newRequest("GET", path, "leases", nil), &state)
	if err != nil && !errors.Is(err, ErrNotHeld) {
		return err
	}
	has := map[string]bool{}
	for _, lease := range state.Leases {
		has[lease.Lock] = has[lease.Lock] || lease.Freeze == ""
	}
	for _, place := range state.Waiting {
		has[place.Lock] = true
	}
	for _, claim := range spec.claims {
		if has[claim.Name] {
			return nil
		}
	}
	spec.holder = ""
	return nil
}

func checkHolderTTL(ttl time.Duration) error {
	if ttl != Forever && (ttl < ttlLeast || ttl > holderTTLMost) {
		return explain(ErrSettings, "the TTL of a holder is %v to 366 days, or Forever, not %v", ttlLeast, ttl)
	}
	return nil
}
