package oarlock

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// attemptMax is the timeout of one attempt. It exceeds the 10 s after which a node gives up on
	// a request.
	attemptMax = 12 * time.Second
	// connectMax is the timeout for dialing, and separately for the TLS handshake.
	connectMax = 4 * time.Second
	// Pooled connections are discarded before the 75 s after which a node closes them.
	idleMax = time.Minute
	// idleConnections is the maximum number of pooled connections per node.
	idleConnections = 16
	// responseBytesMax is the maximum size of a response. A page of a lock listing is much smaller.
	responseBytesMax = 16 << 20
)

// request is one request of the HTTP API.
type request struct {
	method, path string
	// expects is a field of every successful response. It identifies the server as an oarlock node.
	expects string
	body    []byte
	// atMostOnce is true if the request is not idempotent, and must not be retried once it was
	// sent.
	atMostOnce bool
	// hasFallback is true if the request needs feature level 7 and has an older form in legacy.go.
	// "not-upgraded" is then returned to the caller instead of being retried.
	hasFallback bool
	// isRenewal allows retries until the very deadline: even a last-moment renewal can save a lock.
	isRenewal bool
	// sends counts how many times the request was sent, across all nodes.
	sends atomic.Int32
}

func newRequest(method, path, expects string, body any) *request {
	request := &request{method: method, path: path, expects: expects}
	if body != nil {
		// Bodies contain only strings, numbers and booleans, so encoding cannot fail.
		request.body, _ = json.Marshal(body)
	}
	return request
}

// reply is a successful response.
type reply struct {
	body []byte
	// sentAt is the send time of the request on the lease clock.
	sentAt time.Duration
}

func (a *reply) read(into any) error {
	if err := json.Unmarshal(a.body, into); err != nil {
		return errorf(ErrUnknown, "the answer cannot be read (%v); is the client as new as the nodes?", err)
	}
	return nil
}

// attemptError means that an attempt failed without a definite response. Another node may succeed.
type attemptError struct {
	why string
	// foreign is true if the response came from a server that is not an oarlock node.
	foreign bool
	// notApplied is true if the request was definitely not applied, even if it was sent.
	notApplied bool
	// certRejected is true if the node rejected the client certificate.
	certRejected bool
}

func (f *attemptError) Error() string { return f.why }

// attempt is one attempt to send a request to one node, after a backoff.
type attempt struct {
	nodes    *nodes
	request  *request
	endpoint string
	backoff  time.Duration

	// identity has the credentials with which the request was last sent.
	identity *identity
	// isLastAmbiguous is true if the most recently sent copy of the request may have been applied.
	isLastAmbiguous atomic.Bool
	// isEarlierAmbiguous is the same for earlier copies. The rejection of a later copy does not
	// clear it.
	isEarlierAmbiguous atomic.Bool
	// hasResponse is true if the node sent a response, with any status.
	hasResponse atomic.Bool
	// sentAt is the send time on the lease clock.
	sentAt atomic.Int64
	// address is the IP address and port of the node as a string, once connected.
	address atomic.Value

	reply *reply
	err   error
}

// isAmbiguous reports whether the request may have been applied although no response confirms it.
func (t *attempt) isAmbiguous() bool { return t.isLastAmbiguous.Load() || t.isEarlierAmbiguous.Load() }

// recordAmbiguity retains the ambiguity of a failed copy before the next copy is sent.
func (t *attempt) recordAmbiguity(err error) {
	if mayBeApplied(err) {
		t.isEarlierAmbiguous.Store(true)
	}
}

// run sends the request and stores the result. It sends nothing if the call ends during the
// backoff.
func (t *attempt) run(call, ctx context.Context) {
	if !sleep(call, t.backoff) {
		t.err = &attemptError{why: t.endpoint + ": not asked in time", notApplied: true}
		return
	}
	if !t.request.atMostOnce {
		limited, cancel := context.WithTimeout(ctx, attemptMax)
		defer cancel()
		ctx = limited
	}
	t.finish(t.withCredentials(func() (*reply, error) { return t.exchange(ctx) }))
}

// withCredentials calls send, and calls it again if the credentials were rejected and have since
// been rotated.
func (t *attempt) withCredentials(send func() (*reply, error)) (*reply, error) {
	for {
		reply, err := send()
		mayRetry := isAuthError(err) && !(t.request.atMostOnce && isInconclusive(err))
		if !mayRetry || !t.nodes.credentials.hasChanged(t.identity) {
			return reply, err
		}
		t.recordAmbiguity(err)
	}
}

func (t *attempt) finish(reply *reply, err error) {
	t.reply, t.err = reply, err
	if !mayBeApplied(err) {
		t.isLastAmbiguous.Store(false)
	}
	if errors.As(err, new(*attemptError)) {
		t.nodes.avoid(t)
	}
}

// mayBeApplied reports whether a request that was sent may have been applied despite this error.
func mayBeApplied(err error) bool {
	var rejection *Refused
	if errors.As(err, &rejection) {
		// The outcome is unknown if, for example, the access token was revoked during a wait.
		return rejection.Outcome == "unknown"
	}
	var failure *attemptError
	return errors.As(err, &failure) && !failure.notApplied
}

func (t *attempt) exchange(ctx context.Context) (*reply, error) {
	response, err := t.roundTrip(ctx, "application/json")
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	return t.readResponse(response)
}

// roundTrip writes the request, and returns the response with its body unread.
func (t *attempt) roundTrip(ctx context.Context, accept string) (*http.Response, error) {
	t.identity = t.nodes.credentials.get()
	scheme := "http://"
	if t.identity.tls != nil {
		scheme = "https://"
	}
	var isSent atomic.Bool
	trace := &httptrace.ClientTrace{
		// The transport retries a request if its pooled connection breaks. The node may have read
		// it.
		GetConn: func(string) {
			if isSent.Load() {
				t.isEarlierAmbiguous.Store(true)
			}
		},
		// Record the address now, because a node may hang during the TLS handshake.
		ConnectDone: func(_, address string, err error) {
			if err == nil {
				t.address.CompareAndSwap(nil, address)
			}
		},
		GotConn: func(got httptrace.GotConnInfo) {
			t.address.Store(got.Conn.RemoteAddr().String())
			t.sentAt.Store(int64(sinceBoot()))
			t.isLastAmbiguous.Store(true)
			isSent.Store(true)
			t.request.sends.Add(1)
		},
	}
	ctx = httptrace.WithClientTrace(ctx, trace)
	httpRequest, err := http.NewRequestWithContext(
		ctx, t.request.method, scheme+t.endpoint+t.request.path, bytes.NewReader(t.request.body))
	if err != nil {
		return nil, &attemptError{why: fmt.Sprintf("%s: %v", t.endpoint, err), notApplied: true}
	}
	httpRequest.Header.Set("Accept", accept)
	httpRequest.Header.Set("Content-Type", "application/json")
	httpRequest.Header.Set("User-Agent", "oarlock-go")
	if t.identity.token != "" {
		httpRequest.Header.Set("Authorization", "Bearer "+t.identity.token)
	}
	pooled, transport := t.nodes.routes[t.endpoint].transports(t.identity)
	if !t.request.atMostOnce {
		transport = pooled
		// This header lets the transport retry if the node has closed an idle connection. An empty
		// value is not sent.
		httpRequest.Header["Idempotency-Key"] = []string{}
	}
	response, err := transport.RoundTrip(httpRequest)
	if err != nil {
		return nil, t.classify(err)
	}
	t.hasResponse.Store(true)
	return response, nil
}

// readResponse reads and parses the body of a response.
func (t *attempt) readResponse(response *http.Response) (*reply, error) {
	body, err := io.ReadAll(io.LimitReader(response.Body, responseBytesMax+1))
	if err == nil && len(body) > responseBytesMax {
		err = fmt.Errorf("the answer is longer than %d bytes", responseBytesMax)
	}
	if err != nil {
		return nil, &attemptError{why: fmt.Sprintf("%s: %v", t.endpoint, err)}
	}
	return t.parse(response.StatusCode, body)
}

// parse returns the reply of a successful response. The error is a *Refused for a rejection, or an
// *attemptError if another node may do better.
func (t *attempt) parse(status int, body []byte) (*reply, error) {
	var fields map[string]json.RawMessage
	if json.Unmarshal(body, &fields) == nil {
		if _, ok := fields[t.request.expects]; ok && status >= 200 && status < 300 {
			return &reply{body, time.Duration(t.sentAt.Load())}, nil
		}
		if fields["type"] != nil && fields["outcome"] != nil && status >= 400 {
			rejection := parseRejection(body)
			if (status == http.StatusRequestTimeout || status >= 500) && !t.request.needsFallback(rejection) {
				return nil, &attemptError{
					why: fmt.Sprintf("%s: %s", t.endpoint, rejection.Detail), notApplied: rejection.Outcome == "not_done"}
			}
			return nil, rejection
		}
	}
	start := strings.Join(strings.Fields(strings.ToValidUTF8(string(body[:min(len(body), 200)]), "")), " ")
	// A proxy returns 429 or 5xx when it gets no response from the nodes. One of them may still
	// have received the request.
	isByProxy := status == http.StatusTooManyRequests || status >= 500
	return nil, &attemptError{foreign: !isByProxy, notApplied: !isByProxy, why: fmt.Sprintf(
		"%s is no node of oarlock, or is behind a proxy: %d %.80q", t.endpoint, status, start)}
}

func min(a, b int) int {
	if a < b {
		return a
	}
	return b
}

// certificateAdvice lists the TLS alerts for a rejected client certificate, with advice for each.
var certificateAdvice = []struct{ alert, help string }{
	{"revoked certificate", "the client certificate was revoked: use another one"},
	{"expired certificate", "the client certificate is not valid now: renew it, or set the clock of this machine"},
	{"certificate required", "the node asks for a client certificate: set Cert and Key"},
	{"unknown certificate authority", "the client certificate is of an authority that the node does not trust"},
	{"bad certificate", "the node refuses the client certificate; its log says why"},
	{"unknown certificate", "the node refuses the client certificate; its log says why"},
}

// classify converts a transport error to an error with advice for the user.
func (t *attempt) classify(err error) error {
	var settings *clientError
	if errors.As(err, &settings) {
		return err
	}
	text := err.Error()
	// For some errors, the transport exposes only the message.
	if _, alert, ok := strings.Cut(text, "remote error: tls: "); ok {
		for _, known := range certificateAdvice {
			if strings.HasPrefix(alert, known.alert) {
				return &attemptError{why: t.endpoint + ": " + known.help, notApplied: true, certRejected: true}
			}
		}
	}
	var record tls.RecordHeaderError
	failure := &attemptError{}
	switch {
	case errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled):
		text = "no answer in time"
	case errors.As(err, &record):
		text = "no TLS connection; does the node have a certificate?"
	case strings.Contains(text, "x509: "):
		text += "; is CA its authority?"
	case strings.Contains(text, "malformed HTTP"):
		failure.foreign, failure.notApplied = true, true
		text = "the answer is no HTTP"
		if strings.Contains(err.Error(), `\x15\x03`) {
			text = "it speaks TLS; name the authority of its certificate (CA, OARLOCK_CA)"
		}
	}
	failure.why = fmt.Sprintf("%s: %s", t.endpoint, text)
	return failure
}

// newTransport returns a transport that either pools its connections or dials for each request.
func (r *route) newTransport(as *identity, pools bool) *http.Transport {
	return &http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return r.settings.dial(ctx, as, r, network, address)
		},
		TLSClientConfig:     as.tls,
		TLSHandshakeTimeout: connectMax,
		DisableKeepAlives:   !pools,
		DisableCompression:  true,
		IdleConnTimeout:     idleMax,
		MaxIdleConnsPerHost: idleConnections,
	}
}

// dial connects to a node, unless the access token would be sent in plaintext to another host.
func (s *settings) dial(ctx context.Context, as *identity, route *route, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectMax)
	defer cancel()
	host, port, _ := net.SplitHostPort(address)
	bare, _, _ := strings.Cut(host, "%")
	if ip := net.ParseIP(bare); s.wouldLeak(as) && ip != nil && !s.isLoopback(ip) {
		return nil, leak(address)
	}
	found, err := s.lookUp(ctx, host)
	if err != nil {
		return nil, err
	}
	for i := range found {
		found[i] = net.JoinHostPort(found[i], port)
	}
	connection, err := connect(ctx, network, route.inOrder(found))
	if err != nil {
		return nil, err
	}
	// A host name can resolve to any address, so check the actual peer.
	peer, ok := connection.RemoteAddr().(*net.TCPAddr)
	if s.wouldLeak(as) && !(ok && s.isLoopback(peer.IP)) {
		connection.Close()
		return nil, leak(address)
	}
	return connection, nil
}

func leak(address string) error {
	return errorf(ErrSettings, "%s is another machine, and nothing encrypts the way there: the access "+
		"token was not sent. Name the authority of the nodes' certificates (CA, OARLOCK_CA), or say that "+
		"the network is private (Insecure, OARLOCK_INSECURE)", address)
}
