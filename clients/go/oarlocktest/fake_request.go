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
	validate.DropReservedKeys(spec.Metadata)
	return spec, nil
}

// tick is the period and start time of a scheduled job, as the fake server parses them from an
// acquire request that must run only once per period.
type tick struct {
	PeriodMs  int64 `json:"period_ms"`
	StartedMs int64 `json:"started_ms"`
	// isEarly is true if the start has taken the tick of the next period.
	isEarly bool
}

// after reports whether a start runs after the last run, by the rules in src/lock/rules/ticks.rs, and
// whether it is early. Each run takes the tick of one period, and no tick is taken twice. That is the
// period of its start, or the next one if the start is early.
func (t *tick) after(last *tick) (runs, isEarly bool) {
	const hourMs, clockChangeMs = 3_600_000, 65 * 60_000
	period, gap := t.PeriodMs, t.StartedMs-last.StartedMs
	ownPeriod, offset, tolerance := t.StartedMs/period, t.StartedMs%period, period/10
	takenPeriod := last.StartedMs / period
	if last.isEarly {
		takenPeriod++
	}
	switch {
	case ownPeriod < takenPeriod:
		return false, false
	case ownPeriod > takenPeriod && offset <= tolerance:
		return gap >= tolerance, false
	case ownPeriod > takenPeriod:
		return gap >= period/2, false
	}

	// When daylight saving time begins, two ticks in local time are an hour closer than the period.
	isEarly = gap >= period-tolerance || period >= 2*hourMs && gap >= period-clockChangeMs && gap >= period-period/2
	return isEarly, isEarly
}

// keptFor returns how long a lock stores a run. That outlasts the period whose tick the run takes.
func (t *tick) keptFor() time.Duration {
	if t.isEarly {
		return 2 * milliseconds(t.PeriodMs)
	}
	return milliseconds(t.PeriodMs)
}

func milliseconds(count int64) time.Duration { return time.Duration(count) * time.Millisecond }
