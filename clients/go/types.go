package oarlock

import "time"

// Holder is a holder of a lock, as others see it.
type Holder struct {
	Owner       string            `json:"owner"`
	Mode        string            `json:"mode"`
	Token       uint64            `json:"token"`
	Since       time.Time         `json:"since"`
	HeldMs      int64             `json:"held_ms"`
	RemainingMs *int64            `json:"remaining_ms"`
	Metadata    map[string]string `json:"metadata"`
}

// Name returns the name of a named holder, or "".
func (h Holder) Name() string { return h.Metadata[nameKey] }

// Waiter stands in the queue of a lock.
type Waiter struct {
	Owner     string            `json:"owner"`
	Mode      string            `json:"mode"`
	Position  int               `json:"position"`
	WaitingMs int64             `json:"waiting_ms"`
	Metadata  map[string]string `json:"metadata"`
}

// Name returns the name of a named holder, or "".
func (w Waiter) Name() string { return w.Metadata[nameKey] }

// Wanted says who waits for a lock that this program holds.
type Wanted struct {
	// Waiting is how many requests wait.
	Waiting int
	// First is the first of them.
	First Waiter
	// NewestBuild is the newest build among them, if any has a build.
	NewestBuild *uint64
}

// Freeze keeps new clients out of the locks that it covers.
type Freeze struct {
	// Name is a lock, or with a slash at its end everything below it.
	Name   string    `json:"name"`
	Owner  string    `json:"owner"`
	Reason string    `json:"reason"`
	Token  uint64    `json:"token"`
	Since  time.Time `json:"since"`
	// EndsInMs is nil if the freeze lasts until it is lifted.
	EndsInMs *int64 `json:"ends_in_ms"`
	// Except has the names that stay open.
	Except   []string          `json:"except"`
	Metadata map[string]string `json:"metadata"`
}

// Why says what stands between a new request and a lock.
type Why struct {
	// Cause is for programs, such as "held", "queue" or "free".
	Cause string `json:"cause"`
	// Text is a sentence for people.
	Text string `json:"text"`
}

// LockState is the state of a lock.
type LockState struct {
	Lock         string   `json:"lock"`
	Held         bool     `json:"held"`
	Holders      []Holder `json:"holders"`
	HolderCount  int      `json:"holder_count"`
	Waiters      []Waiter `json:"waiters"`
	QueueLength  int      `json:"queue_length"`
	LastToken    *uint64  `json:"last_token"`
	TokenCeiling uint64   `json:"token_ceiling"`
	Why          Why      `json:"why"`
	// Freezes are those that cover the lock. Client.List leaves them out, and NewestBuild.
	Freezes []Freeze `json:"freezes"`
	// NewestBuild is the newest build that was granted the lock lately.
	NewestBuild *uint64 `json:"newest_build"`
}

// Owners names those who hold the lock: each by its owner, its name, or as "name (owner)".
func (s *LockState) Owners() []string { return ownersOf(s.Holders) }

func ownersOf(holders []Holder) []string {
	owners := make([]string, len(holders))
	for i, holder := range holders {
		owners[i] = holder.Owner
		if name := holder.Name(); name != "" && name != holder.Owner {
			owners[i] = name + " (" + holder.Owner + ")"
		}
	}
	return owners
}

// Member is a node of a cluster.
type Member struct {
	ID          uint64 `json:"id"`
	APIAddress  string `json:"api_address"`
	PeerAddress string `json:"peer_address"`
	Voter       bool   `json:"voter"`
}

// ClusterState is what a node knows of its cluster. Ready and a LeaderID mean that it serves.
type ClusterState struct {
	ClusterID string   `json:"cluster_id"`
	NodeID    uint64   `json:"node_id"`
	LeaderID  *uint64  `json:"leader_id"`
	Term      uint64   `json:"term"`
	Members   []Member `json:"members"`
	Ready     bool     `json:"ready"`
}

// Place is a place in the queue of a lock.
type Place struct {
	Lock string
	// Position is 1 for the next in line.
	Position int
	// Estimate is how long it may take until the lock is free, judged by recent hold times; 0 while
	// unknown.
	Estimate time.Duration
	// Reason says what stands in the way, as a sentence.
	Reason string
}
