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
	// tryMost ends a try. A node itself gives up a request after 10 s.
	tryMost = 12 * time.Second
	// connectMost bounds the making of a connection, and again the TLS handshake.
	connectMost = 4 * time.Second
	// Nodes close a connection that is idle for 75 s.
	idleMost = time.Minute
	// More idle connections to a node are closed after use.
	idleConnections = 16
	// answerMost is the largest answer that is read; a page of a listing is far below it.
	answerMost = 16 << 20
)

// request is one call of the HTTP API.
type request struct {
	method, path string
	// expects is the field by which an answer is known to come from oarlock.
	expects string
	body    []byte
	// once says that a second time could have a second effect.
	once bool
	// isRenewal says that even the latest try may save a lock.
	isRenewal bool
	// sends counts how often the request was sent, to all nodes together.
	sends atomic.Int32
}

func newRequest(method, path, expects string, body any) *request {
	request := &request{method: method, path: path, expects: expects}
	if body != nil {
		// The bodies are structs and maps of texts and numbers.
		request.body, _ = json.Marshal(body)
	}
	return request
}

// answer is what a node answered.
type answer struct {
	body []byte
	// sentAt is when it was asked, by the clock of leases.
	sentAt time.Duration
}

func (a *answer) read(into any) error {
	if err := json.Unmarshal(a.body, into); err != nil {
		return explain(ErrUnknown, "the answer cannot be read (%v); is the client as new as the nodes?", err)
	}
	return nil
}

// failed says why a try brought no answer.
type failed struct {
	why string
	// foreign says that something else than oarlock answered.
	foreign bool
	// isSure says that the request was not carried out, though it was sent.
	isSure bool
	// uncertified says that the node refuses the certificate of this client.
	uncertified bool
}

func (f *failed) Error() string { return f.why }

// try is one request to one node.
type try struct {
	nodes    *nodes
	request  *request
	endpoint string
	pause    time.Duration

	// shown is the identity with which the request was sent last.
	shown *identity
	// isLastInDoubt says that the last copy of the request may have been carried out without an answer.
	isLastInDoubt atomic.Bool
	// isEarlierInDoubt says so of an earlier copy. The refusal of a later one does not clear it.
	isEarlierInDoubt atomic.Bool
	// isAnswered says that the node answered, whatever it said.
	isAnswered atomic.Bool
	// sentAt is a moment of the clock of leases.
	sentAt atomic.Int64
	// address is a text: where the request goes, once that is known.
	address atomic.Value

	answer *answer
	err    error
}

// isInDoubt says that the request may have been carried out without an answer.
func (t *try) isInDoubt() bool { return t.isLastInDoubt.Load() || t.isEarlierInDoubt.Load() }

// keepDoubt notes how a copy of the request ended, before the next one is sent.
func (t *try) keepDoubt(err error) {
	if leavesOpen(err) {
		t.isEarlierInDoubt.Store(true)
	}
}

// run asks the node, and keeps what it answers. It does not begin once the call has ended.
func (t *try) run(call, ctx context.Context) {
	if !sleep(call, t.pause) {
		t.err = &failed{why: t.endpoint + ": not asked in time", isSure: true}
		return
	}
	if !t.request.once {
		limited, cancel := context.WithTimeout(ctx, tryMost)
		defer cancel()
		ctx = limited
	}
	t.note(t.renewing(func() (*answer, error) { return t.ask(ctx) }))
}

// renewing asks again if a credential was refused, and its file has another one by now.
func (t *try) renewing(ask func() (*answer, error)) (*answer, error) {
	for {
		answer, err := ask()
		mayRepeat := isOfCredentials(err) && !(t.request.once && isOfOneCopy(err))
		if !mayRepeat || !t.nodes.credentials.areNewer(t.shown) {
			return answer, err
		}
		t.keepDoubt(err)
	}
}

func (t *try) note(answer *answer, err error) {
	t.answer, t.err = answer, err
	if !leavesOpen(err) {
		t.isLastInDoubt.Store(false)
	}
	if errors.As(err, new(*failed)) {
		t.nodes.avoid(t)
	}
}

// leavesOpen says whether a request that was sent may have been carried out despite this error.
func leavesOpen(err error) bool {
	var refused *Refused
	if errors.As(err, &refused) {
		// As of a token that was revoked during a wait.
		return refused.Outcome == "unknown"
	}
	var failure *failed
	return errors.As(err, &failure) && !failure.isSure
}

func (t *try) ask(ctx context.Context) (*answer, error) {
	response, err := t.send(ctx, "application/json")
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	return t.whole(response)
}

// send writes the request, and returns the head of the answer.
func (t *try) send(ctx context.Context, accept string) (*http.Response, error) {
	t.shown = t.nodes.credentials.shown()
	scheme := "http://"
	if t.shown.tls != nil {
		scheme = "https://"
	}
	var isSent atomic.Bool
	trace := &httptrace.ClientTrace{
		// The transport repeats a request whose kept connection broke. The node may have read it.
		GetConn: func(string) {
			if isSent.Load() {
				t.isEarlierInDoubt.Store(true)
			}
		},
		// A node may hang before it shows its certificate.
		ConnectDone: func(_, address string, err error) {
			if err == nil {
				t.address.CompareAndSwap(nil, address)
			}
		},
		GotConn: func(got httptrace.GotConnInfo) {
			t.address.Store(got.Conn.RemoteAddr().String())
			t.sentAt.Store(int64(sinceBoot()))
			t.isLastInDoubt.Store(true)
			isSent.Store(true)
			t.request.sends.Add(1)
		},
	}
	ctx = httptrace.WithClientTrace(ctx, trace)
	asked, err := http.NewRequestWithContext(
		ctx, t.request.method, scheme+t.endpoint+t.request.path, bytes.NewReader(t.request.body))
	if err != nil {
		return nil, &failed{why: fmt.Sprintf("%s: %v", t.endpoint, err), isSure: true}
	}
	asked.Header.Set("Accept", accept)
	asked.Header.Set("Content-Type", "application/json")
	asked.Header.Set("User-Agent", "oarlock-go")
	if t.shown.token != "" {
		asked.Header.Set("Authorization", "Bearer "+t.shown.token)
	}
	kept, transport := t.nodes.routes[t.endpoint].transports(t.shown)
	if !t.request.once {
		transport = kept
		// Lets the transport repeat it where the node has closed an idle connection. An empty list
		// is not sent.
		asked.Header["Idempotency-Key"] = []string{}
	}
	response, err := transport.RoundTrip(asked)
	if err != nil {
		return nil, t.diagnosed(err)
	}
	t.isAnswered.Store(true)
	return response, nil
}

// whole reads the rest of an answer.
func (t *try) whole(response *http.Response) (*answer, error) {
	body, err := io.ReadAll(io.LimitReader(response.Body, answerMost+1))
	if err == nil && len(body) > answerMost {
		err = fmt.Errorf("the answer is longer than %d bytes", answerMost)
	}
	if err != nil {
		return nil, &failed{why: fmt.Sprintf("%s: %v", t.endpoint, err)}
	}
	return t.understood(response.StatusCode, body)
}

// understood returns a good answer, and as errors a refusal or what is wrong with the node.
func (t *try) understood(status int, body []byte) (*answer, error) {
	var fields map[string]json.RawMessage
	if json.Unmarshal(body, &fields) == nil {
		if _, ok := fields[t.request.expects]; ok && status >= 200 && status < 300 {
			return &answer{body, time.Duration(t.sentAt.Load())}, nil
		}
		if fields["type"] != nil && fields["outcome"] != nil && status >= 400 {
			refused := refusal(body)
			if status == http.StatusRequestTimeout || status >= 500 {
				return nil, &failed{
					why: fmt.Sprintf("%s: %s", t.endpoint, refused.Detail), isSure: refused.Outcome == "not_done"}
			}
			return nil, refused
		}
	}
	start := strings.Join(strings.Fields(strings.ToValidUTF8(string(body[:min(len(body), 200)]), "")), " ")
	// A proxy in front of the nodes says so while none of them answers it. One of them may have the
	// request.
	isByProxy := status == http.StatusTooManyRequests || status >= 500
	return nil, &failed{foreign: !isByProxy, isSure: !isByProxy, why: fmt.Sprintf(
		"%s is no node of oarlock, or is behind a proxy: %d %.80q", t.endpoint, status, start)}
}

func min(a, b int) int {
	if a < b {
		return a
	}
	return b
}

// refusedCertificates are the words of TLS for a certificate that the node refuses, and what to do.
var refusedCertificates = []struct{ alert, help string }{
	{"revoked certificate", "the client certificate was revoked: use another one"},
	{"expired certificate", "the client certificate is not valid now: renew it, or set the clock of this machine"},
	{"certificate required", "the node asks for a client certificate: set Cert and Key"},
	{"unknown certificate authority", "the client certificate is of an authority that the node does not trust"},
	{"bad certificate", "the node refuses the client certificate; its log says why"},
	{"unknown certificate", "the node refuses the client certificate; its log says why"},
}

// diagnosed returns why the transport failed, and what may help.
func (t *try) diagnosed(err error) error {
	var settings *explained
	if errors.As(err, &settings) {
		return err
	}
	text := err.Error()
	// The transport passes on the text of some errors alone.
	if _, alert, ok := strings.Cut(text, "remote error: tls: "); ok {
		for _, known := range refusedCertificates {
			if strings.HasPrefix(alert, known.alert) {
				return &failed{why: t.endpoint + ": " + known.help, isSure: true, uncertified: true}
			}
		}
	}
	var record tls.RecordHeaderError
	failure := &failed{}
	switch {
	case errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled):
		text = "no answer in time"
	case errors.As(err, &record):
		text = "no TLS connection; does the node have a certificate?"
	case strings.Contains(text, "x509: "):
		text += "; is CA its authority?"
	case strings.Contains(text, "malformed HTTP"):
		failure.foreign, failure.isSure = true, true
		text = "the answer is no HTTP"
		if strings.Contains(err.Error(), `\x15\x03`) {
			text = "it speaks TLS; name the authority of its certificate (CA, OARLOCK_CA)"
		}
	}
	failure.why = fmt.Sprintf("%s: %s", t.endpoint, text)
	return failure
}

// newTransport returns what keeps connections, or makes a new one for each request.
func (r *route) newTransport(as *identity, keeps bool) *http.Transport {
	return &http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return r.settings.dial(ctx, as, r, network, address)
		},
		TLSClientConfig:     as.tls,
		TLSHandshakeTimeout: connectMost,
		DisableKeepAlives:   !keeps,
		DisableCompression:  true,
		IdleConnTimeout:     idleMost,
		MaxIdleConnsPerHost: idleConnections,
	}
}

// dial connects, unless the access token would then travel in clear text to another machine.
func (s *settings) dial(ctx context.Context, as *identity, route *route, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectMost)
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
	// A name may lead anywhere.
	peer, ok := connection.RemoteAddr().(*net.TCPAddr)
	if s.wouldLeak(as) && !(ok && s.isLoopback(peer.IP)) {
		connection.Close()
		return nil, leak(address)
	}
	return connection, nil
}

func leak(address string) error {
	return explain(ErrSettings, "%s is another machine, and nothing encrypts the way there: the access "+
		"token was not sent. Name the authority of the nodes' certificates (CA, OARLOCK_CA), or say that "+
		"the network is private (Insecure, OARLOCK_INSECURE)", address)
}
