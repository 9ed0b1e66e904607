package oarlock

import (
	"crypto/tls"
	"errors"
	"reflect"
	"sync"
	"time"
)

// readAgainAfter is how old the knowledge of the files may be. Nodes look at theirs as often.
const readAgainAfter = 5 * time.Second

// identity is how a client and the nodes know each other.
type identity struct {
	token string
	tls   *tls.Config
}

func readIdentity(tokenText, tokenPath, ca, cert, key string) (*identity, error) {
	token, err := readToken(tokenText, tokenPath)
	if err != nil || ca == "" {
		return &identity{token: token}, err
	}
	config, err := readTLS(ca, cert, key)
	return &identity{token, config}, err
}

func (i *identity) equals(other *identity) bool {
	return i.token == other.token && (i.tls == nil || i.tls.RootCAs.Equal(other.tls.RootCAs) &&
		reflect.DeepEqual(i.tls.Certificates, other.tls.Certificates))
}

// credentials are the identity of a client, which changes while programs run: tokens and certificates
// are renewed. Files are read beside the requests, because a disk that hangs must not stop a renewal.
type credentials struct {
	// read returns what the files hold now.
	read func() (*identity, error)
	warn func(string, ...any)

	mutex   sync.Mutex
	current *identity
	readAt  time.Duration
	// reading is closed when the reading that is under way is over. It is nil without one.
	reading chan struct{}
	// lastError is the message of the last failure to read the files.
	lastError string
}

// shown returns the identity for a request.
func (c *credentials) shown() *identity {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if sinceBoot()-c.readAt > readAgainAfter {
		c.begin()
	}
	return c.current
}

// areNewer reads the files again after a refusal. It says whether there is another identity than the
// one that was refused.
func (c *credentials) areNewer(refused *identity) bool {
	c.mutex.Lock()
	if c.current == refused {
		c.begin()
	}
	reading := c.reading
	c.mutex.Unlock()
	if reading != nil {
		waitFor(reading, patienceFirst)
	}
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.current != refused
}

// begin needs the mutex.
func (c *credentials) begin() {
	if c.reading != nil {
		return
	}
	reading := make(chan struct{})
	c.reading = reading
	go func() {
		defer close(reading)
		found, err := c.read()
		c.mutex.Lock()
		defer c.mutex.Unlock()
		c.reading, c.readAt = nil, sinceBoot()
		c.take(found, err)
	}()
}

// take needs the mutex. Files that cannot be used may be half written: the former identity counts.
func (c *credentials) take(found *identity, err error) {
	switch {
	case err != nil:
		if c.lastError != err.Error() {
			c.lastError = err.Error()
			c.warn("the client goes on with the credentials that it had: %v", err)
		}
	case found.token == "" && c.current.token != "":
	case !found.equals(c.current):
		c.current = found
		fallthrough
	default:
		c.lastError = ""
	}
}

// isOfCredentials says that a token or a certificate was refused, which may be out of date.
func isOfCredentials(err error) bool {
	var failure *failed
	var refused *Refused
	return errors.As(err, &failure) && failure.uncertified ||
		errors.As(err, &refused) && refused.Type == typeUnauthenticated
}
