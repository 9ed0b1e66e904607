package oarlocktest

import (
	"encoding/json"
	"net/http"
	"strings"
	"time"

	"oarlock/internal/validate"
)

// claim is one requested lock with its mode, as the fake server for unit tests parses it from an
// acquire request.
type claim struct {
	Name        string `json:"name"`
	Mode        string `json:"mode"`
	Permits     int    `json:"permits"`
	Limit       int    `json:"limit"`
	LockDelayMs int64  `json:"lock_delay_ms"`
}

// acquireSpec is the body of an acquire. It has only the fields that the fake supports.
type acquireSpec struct {
	claim
	Locks     []claim           `json:"locks"`
	RequestID string            `json:"request_id"`
	Owner     string            `json:"owner"`
	TTLMs     int64             `json:"ttl_ms"`
	WaitMs    int64             `json:"wait_ms"`
	GraceMs   int64             `json:"grace_ms"`
	Metadata  map[string]string `json:"metadata"`
	Once      *tick             `json:"once"`

	isMulti bool
}

func parseAcquire(r *http.Request) (*acquireSpec, *response) {
	spec := &acquireSpec{isMulti: r.URL.Path == "/v1/locks"}
	decoder := json.NewDecoder(r.Body)
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(spec); err != nil {
		return nil, unsupported("this acquire (" + err.Error() + ")")
	}
	if !spec.isMulti {
		spec.Name = strings.TrimPrefix(r.URL.Path, "/v1/locks/")
		spec.Locks = []claim{spec.claim}
	}
	if spec.TTLMs <= 0 || len(spec.Locks) == 0 {
		return nil, problem(http.StatusBadRequest, "bad-request", "an acquire requires ttl_ms and at least one lock")
	}
	seen := map[string]bool{}
	for i, claim := range spec.Locks {
		if flaw := validate.Claim(claim.Name, claim.Limit); flaw != nil {
			return nil, invalid(flaw)
		}
		if seen[claim.Name] {
			return nil, problem(http.StatusBadRequest, "bad-request", "lock `%s` is listed twice", claim.Name)
		}
		seen[claim.Name] = true
		if claim.Mode == "" {
			spec.Locks[i].Mode = "exclusive"
		}
	}
	// Cluster.Hold and other processes reach the fake without the client's validation.
	if flaw := validate.Requester(spec.Owner, spec.Metadata); flaw != nil {
		return nil, invalid(flaw)
	}
	return spec, nil
}

// tick is the period and start time of a scheduled job, as the fake server parses them from an
// acquire request that must run only once per period.
type tick struct {
	PeriodMs  int64 `json:"period_ms"`
	StartedMs int64 `json:"started_ms"`
}

// follows reports whether a start belongs to a later tick than the last run, by the rules in
// docs/api/locks.md.
func (t *tick) follows(last *tick) bool {
	const hour, daylightSaving = 3_600_000, 65 * 60_000
	period, elapsed := t.PeriodMs, t.StartedMs-last.StartedMs
	switch {
	case t.StartedMs/period == last.StartedMs/period:
		return elapsed >= period*9/10 || period >= 2*hour && elapsed >= period-daylightSaving && elapsed >= period/2
	case t.StartedMs%period < period/10:
		return elapsed >= period/10
	}
	return elapsed >= period/2
}

func milliseconds(count int64) time.Duration { return time.Duration(count) * time.Millisecond }
