package oarlock

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/url"
	"strings"
	"time"
	"unicode/utf8"
)

const (
	defaultTTL     = 30 * time.Second
	ttlLeast       = 100 * time.Millisecond
	ttlMost        = 24 * time.Hour
	lockDelayMost  = time.Hour
	claimsMost     = 64
	waitOnceMost   = time.Hour
	shortestWaitMs = 1

	// ttlKeptLeast counts in place of a shorter TTL: renewals need time, and a busy machine answers
	// after 50 ms.
	ttlKeptLeast = 500 * time.Millisecond
	// grace is how long the cluster keeps the place of a disconnected waiter: longer than a
	// silent node stays unnoticed, and than it takes to reach another.
	grace = 20 * time.Second
)

// Forever is a wait without an end, as for the election of a leader, or the TTL of a NamedHolder that
// never expires.
const Forever = forever

// Claim is one of several locks that are taken together.
type Claim struct {
	Name string
	// Shared shares the lock with other shared holders.
	Shared bool
	// Permits takes so many of Limit permits, as of a semaphore. With a Limit alone it is one.
	Permits, Limit int
	// LockDelay is how long the lock stays closed if this holder is lost instead of releasing it.
	LockDelay time.Duration
}

func (c *Claim) check() error {
	switch {
	case c.Name == "":
		return explain(ErrSettings, "the name of a lock is empty")
	case !utf8.ValidString(c.Name):
		return explain(ErrSettings, "the name of a lock is not UTF-8: %q", c.Name)
	case c.Permits < 0 || c.Limit < 0:
		return c.invalidPermits()
	case c.Shared && c.Limit > 0:
		return explain(ErrSettings, "`%s`: a lock is taken shared or by permits, not both", c.Name)
	case c.Permits > 0 && c.Limit == 0:
		return explain(ErrSettings, "`%s`: permits need a limit: how many there are", c.Name)
	case c.Permits > c.Limit:
		return explain(ErrSettings, "`%s`: %d permits of %d can never be had", c.Name, c.Permits, c.Limit)
	case c.LockDelay < 0 || c.LockDelay > lockDelayMost:
		return explain(ErrSettings, "`%s`: a lock-delay is 0 to %v, not %v", c.Name, lockDelayMost, c.LockDelay)
	}
	return nil
}

func (c *Claim) invalidPermits() error {
	return explain(ErrSettings, "`%s`: permits and their limit are at least 1", c.Name)
}

// claimFields are the fields that the API has for a claim.
type claimFields struct {
	Name        string `json:"name,omitempty"`
	Mode        string `json:"mode"`
	Permits     int    `json:"permits,omitempty"`
	Limit       int    `json:"limit,omitempty"`
	LockDelayMs int64  `json:"lock_delay_ms,omitempty"`
}

func (c *Claim) fields() claimFields {
	fields := claimFields{Mode: "exclusive", LockDelayMs: c.LockDelay.Milliseconds()}
	if c.Shared {
		fields.Mode = "shared"
	}
	if c.Limit > 0 {
		fields.Mode, fields.Limit = "permits", c.Limit
		if fields.Permits = c.Permits; c.Permits == 0 {
			fields.Permits = 1
		}
	}
	return fields
}

// lockSpec describes the locks that a client asks for, and their terms.
type lockSpec struct {
	claims []Claim
	// together says that several locks were asked for, even if there is one.
	together  bool
	ttl, wait time.Duration
	who
	metadata map[string]string
	terms    terms
	onWait   func(Place)
	// err reports an option with an invalid value.
	err error
}

func newLockSpec(who who, claims []Claim, together bool, options []LockOption) (*lockSpec, error) {
	spec := &lockSpec{
		who:      who,
		claims:   append([]Claim(nil), claims...),
		together: together,
		ttl:      defaultTTL,
		metadata: map[string]string{},
	}
	for _, option := range options {
		option(spec)
	}
	if spec.err != nil {
		return nil, spec.err
	}
	if len(claims) == 0 || len(claims) > claimsMost {
		return nil, explain(ErrSettings, "1 to %d locks are taken together, not %d", claimsMost, len(claims))
	}
	for i := range spec.claims {
		if err := spec.claims[i].check(); err != nil {
			return nil, err
		}
	}
	if err := spec.checkTTL(); err != nil {
		return nil, err
	}
	if spec.isHeld && spec.holder == "" {
		return nil, explain(ErrSettings, "Held needs the name of a holder: pass As, or set OARLOCK_AS")
	}
	if spec.wait < 0 {
		return nil, explain(ErrSettings, "a wait is not negative, as %v is", spec.wait)
	}
	if spec.terms.Under != nil && spec.terms.Override != nil {
		return nil, explain(ErrSettings, "Under passes one freeze and Override all of them: give one")
	}
	return spec, nil
}

// checkTTL checks the TTL, and raises one that is too short for renewals in the background.
func (s *lockSpec) checkTTL() error {
	if s.isKept {
		return checkHolderTTL(s.ttl)
	}
	if s.ttl < ttlLeast || s.ttl > ttlMost {
		return explain(ErrSettings, "a TTL is %v to %v, not %v", ttlLeast, ttlMost, s.ttl)
	}
	s.ttl = most(s.ttl, ttlKeptLeast)
	return nil
}

// ttlField returns a TTL as the API has it: null for Forever.
func ttlField(ttl time.Duration) *int64 {
	if ttl == Forever {
		return nil
	}
	milliseconds := ttl.Milliseconds()
	return &milliseconds
}

// names returns the names of the locks, for messages.
func (s *lockSpec) names() string {
	names := make([]string, len(s.claims))
	for i, claim := range s.claims {
		names[i] = claim.Name
	}
	return quoted(names)
}

func quoted(names []string) string { return "`" + strings.Join(names, "`, `") + "`" }

// acquireBody is the body of a request for locks.
type acquireBody struct {
	RequestID string        `json:"request_id"`
	TTLMs     *int64        `json:"ttl_ms"`
	WaitMs    int64         `json:"wait_ms,omitempty"`
	GraceMs   int64         `json:"grace_ms,omitempty"`
	Locks     []claimFields `json:"locks,omitempty"`
	whoFields
	*claimFields
	terms
}

// request returns a new request for the locks, whose repeats have one effect.
func (s *lockSpec) request(wait time.Duration) *request {
	body := acquireBody{
		whoFields: s.who.fields(s.metadata), RequestID: newUUID(), TTLMs: ttlField(s.ttl), terms: s.terms,
	}
	if wait > 0 {
		body.WaitMs = int64(most(wait, shortestWaitMs*time.Millisecond) / time.Millisecond)
		body.GraceMs = grace.Milliseconds()
	}
	if !s.together {
		fields := s.claims[0].fields()
		body.claimFields = &fields
		return newRequest("POST", lockPath(s.claims[0].Name), "lease_id", body)
	}
	for i := range s.claims {
		fields := s.claims[i].fields()
		fields.Name = s.claims[i].Name
		body.Locks = append(body.Locks, fields)
	}
	return newRequest("POST", "/v1/locks", "leases", body)
}

// settling returns the same request with the shortest wait. The cluster remembers the id of a
// request that waited, however briefly, and answers all its copies alike.
func (r *request) settling() *request {
	var body map[string]any
	// The body was written by newRequest.
	_ = json.Unmarshal(r.body, &body)
	body["wait_ms"] = shortestWaitMs
	return newRequest(r.method, r.path, r.expects, body)
}

// newUUID returns a random UUID.
func newUUID() string {
	var id [16]byte
	if _, err := rand.Read(id[:]); err != nil {
		// A repeated id could take the lock of another client.
		panic("oarlock: this system gives no random bytes: " + err.Error())
	}
	id[6], id[8] = id[6]&0x0f|0x40, id[8]&0x3f|0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:])
}

// lockPath returns the path of a lock. The slash separates the parts of a name.
func lockPath(name string) string {
	parts := strings.Split(name, "/")
	for i, part := range parts {
		parts[i] = url.PathEscape(part)
	}
	return "/v1/locks/" + strings.Join(parts, "/")
}
