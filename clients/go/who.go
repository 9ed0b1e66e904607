package oarlock

import (
	"fmt"
	"os"
	"unicode/utf8"
)

// nameKey is the key of the metadata under which nodes keep the name of a holder.
const nameKey = "oarlock.as"

// who says who asks for a lock: the owner that others see, and the name of a holder.
type who struct {
	owner, holder string
	// isHeld makes the request fail unless the holder has the locks already.
	isHeld bool
	// isKept says that the lease belongs to the holder and outlives this process.
	isKept bool
	// isInherited says that the name comes from OARLOCK_AS, and not from the program.
	isInherited bool
	// hasFixedToken says that the client has an access token that no file can replace. Nodes put its
	// name before the "@" of the default owner, and all repeats of a request need the same owner.
	hasFixedToken bool
}

// Owner is the holder that others see. The default is OARLOCK_OWNER, the name of the holder, or
// user@host:pid.
func Owner(owner string) LockOption {
	return func(s *lockSpec) {
		s.text("owner", owner)
		if owner != "" {
			s.owner = owner
		}
	}
}

// As takes the lock under the name of a holder. If that holder has the lock, this one shares its token
// at once, and a release leaves the holder its lock. Clients with the same name and the same access
// token or certificate do not exclude each other. The default is OARLOCK_AS, for locks that this
// holder has or waits for.
func As(holder string) LockOption {
	return func(s *lockSpec) {
		if err := checkHolder(holder); err != nil {
			s.err = err
		}
		s.holder, s.isInherited = holder, false
	}
}

// Unnamed takes the lock without the name of a holder, whatever OARLOCK_AS says.
func Unnamed() LockOption { return func(s *lockSpec) { s.holder = "" } }

// Held fails with ErrNotHeld unless the named holder has the lock already.
func Held() LockOption { return func(s *lockSpec) { s.isHeld = true } }

func checkHolder(name string) error {
	switch {
	case name == "":
		return explain(ErrSettings, "the name of a holder is empty; pass one, or set OARLOCK_AS")
	case !utf8.ValidString(name):
		return explain(ErrSettings, "the name of a holder is not UTF-8: %q", name)
	}
	return nil
}

// whoFields are the fields that the API has for who asks.
type whoFields struct {
	Owner    string            `json:"owner,omitempty"`
	As       string            `json:"as,omitempty"`
	Inside   bool              `json:"inside,omitempty"`
	Held     bool              `json:"held,omitempty"`
	Metadata map[string]string `json:"metadata"`
}

func (w who) fields(metadata map[string]string) whoFields {
	user, host := userAndHost()
	if w.holder == "" {
		if w.hasFixedToken {
			user = ""
		}
		if w.owner == "" {
			w.owner = fmt.Sprintf("%s@%s:%d", user, host, os.Getpid())
		}
		return whoFields{Owner: w.owner, Metadata: metadata}
	}
	all := map[string]string{"host": user + "@" + host}
	for key, value := range metadata {
		all[key] = value
	}
	return whoFields{Owner: w.owner, As: w.holder, Inside: !w.isKept, Held: w.isHeld, Metadata: all}
}

func userAndHost() (user, host string) {
	user = os.Getenv("USER")
	if user == "" {
		user = os.Getenv("USERNAME")
	}
	if user == "" {
		user = "oarlock"
	}
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}
	return user, host
}
