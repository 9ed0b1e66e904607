// Package fence refuses writers that lost their lock.
//
// A process that is paused for longer than its TTL does not know that another one holds the lock by
// now. Each grant has a token that is greater than all earlier ones, so a service or a database can
// refuse a smaller one than it has seen:
//
//	fences, err := fence.InFile("/var/lib/ledger/tokens.json")
//	…
//	http.Handle("/ledger", fence.Handler("ledger", fences, ledger))
//
// This holds for exclusive locks. Shared holders and holders of permits work at the same time with
// different tokens.
//
// A guard knows only the tokens that it has seen. So show the token also before you read what you
// will write: until then, the former holder can change it.
package fence

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
)

// tokenMost is the greatest token: JSON keeps whole numbers exact up to here. A greater one would lock
// out all holders.
const tokenMost = 1<<53 - 1

// What is wrong with a token, for errors.Is.
var (
	// ErrMissing means that there is no token.
	ErrMissing = errors.New("the fencing token is missing")
	// ErrMalformed means that the token is not a whole number from 1 to 2^53 - 1.
	ErrMalformed = errors.New("the fencing token is malformed")
	// ErrStale means that another client has held the lock since: stop working under it.
	ErrStale = errors.New("the fencing token is stale")
	// ErrNotKept means that the token is good and could not be written to disk. Nothing is accepted
	// that a restart would forget.
	ErrNotKept = errors.New("the fencing token could not be kept")
)

// Refused says why a request may not act under a lock.
type Refused struct {
	Lock string
	// Newest is the newest token of the lock that is known here, or 0.
	Newest uint64

	kind    error
	message string
}

func (r *Refused) Error() string {
	if r.Newest == 0 {
		return r.message + "; none is known here yet"
	}
	return fmt.Sprintf("%s; the newest is %d", r.message, r.Newest)
}

// Unwrap returns one of the errors above.
func (r *Refused) Unwrap() error { return r.kind }

// Fences are the newest tokens of the locks that a service has seen. It may be used by several
// goroutines.
//
// Every name that is checked stays in memory: take the names from the program, not from requests.
type Fences struct {
	mutex  sync.Mutex
	newest map[string]uint64
	// writing is held while the file is written, which puts the changes of the tokens in an order.
	writing sync.Mutex
	file    *tokenFile
}

// InMemory keeps the tokens in memory. After a restart of the service a former holder is accepted
// until a newer one has called.
func InMemory() *Fences { return &Fences{newest: map[string]uint64{}} }

// InFile keeps the tokens in a file, which is made if it does not exist, and locked against a second
// process until Close. Several instances of a service need a common database.
func InFile(path string) (*Fences, error) {
	file, newest, err := openTokenFile(path)
	if err != nil {
		return nil, fmt.Errorf("fence: %w", err)
	}
	return &Fences{newest: newest, file: file}, nil
}

// Close lets another process have the file.
func (f *Fences) Close() error {
	f.writing.Lock()
	defer f.writing.Unlock()
	if f.file == nil {
		return nil
	}
	return f.file.locked.Close()
}

// Newest returns the newest token of a lock, or 0 if none was ever shown.
func (f *Fences) Newest(lock string) uint64 {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	return f.newest[lock]
}

// Check accepts the newest token of a lock and greater ones, which it remembers. A token is text as a
// client sent it. With a file, the first call with a greater token returns after the file is synced.
// The error is a *Refused.
func (f *Fences) Check(lock, token string) (uint64, error) {
	token = strings.TrimSpace(token)
	if token == "" {
		return 0, f.refused(lock, ErrMissing, "the token of `%s` is missing", lock)
	}
	number, err := strconv.ParseUint(token, 10, 64)
	if err != nil || number < 1 || number > tokenMost {
		return 0, f.refused(lock, ErrMalformed, "the token of `%s` is malformed", lock)
	}
	if newest := f.Newest(lock); number <= newest {
		return f.compared(lock, number, newest)
	}
	return f.remember(lock, number)
}

func (f *Fences) compared(lock string, token, newest uint64) (uint64, error) {
	if token < newest {
		return 0, f.refused(lock, ErrStale, "token %d of `%s` is stale", token, lock)
	}
	return token, nil
}

func (f *Fences) remember(lock string, token uint64) (uint64, error) {
	f.writing.Lock()
	defer f.writing.Unlock()
	if newest := f.Newest(lock); token <= newest {
		return f.compared(lock, token, newest)
	}
	if f.file != nil {
		if err := f.file.write(f.with(lock, token)); err != nil {
			return 0, f.refused(lock, ErrNotKept, "the token of `%s` could not be written to disk (%v)", lock, err)
		}
	}
	f.mutex.Lock()
	defer f.mutex.Unlock()
	f.newest[lock] = token
	return token, nil
}

// with returns all tokens and a new one.
func (f *Fences) with(lock string, token uint64) map[string]uint64 {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	all := make(map[string]uint64, len(f.newest)+1)
	for name, newest := range f.newest {
		all[name] = newest
	}
	all[lock] = token
	return all
}

func (f *Fences) refused(lock string, kind error, format string, values ...any) error {
	return &Refused{Lock: lock, Newest: f.Newest(lock), kind: kind, message: fmt.Sprintf(format, values...)}
}
