package oarlock

import (
	"context"
	"encoding/base64"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"reflect"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// fillPool leaves count idle connections to a node in the client's pool. The node then ignores all
// requests on them, like a load balancer that has forgotten its connections.
func fillPool(t testing.TB, client *Client, node *node, count int) {
	var arrived, finished sync.WaitGroup
	var forgotten sync.Map
	arrived.Add(count)
	finished.Add(count)
	node.set(func(request *received) responder {
		return func(response http.ResponseWriter, raw *http.Request) {
			if _, isKnown := forgotten.LoadOrStore(raw.RemoteAddr, true); request.method == "GET" && !isKnown {
				arrived.Done()
				arrived.Wait()
			}
			healthy(request)(response, raw)
		}
	})
	for i := 0; i < count; i++ {
		go func() {
			defer finished.Done()
			_, _ = client.Inspect(ctx, "a")
		}()
	}
	finished.Wait()
	node.set(func(request *received) responder {
		return func(response http.ResponseWriter, raw *http.Request) {
			if _, isDead := forgotten.Load(raw.RemoteAddr); isDead {
				node.hang(raw)
				return
			}
			healthy(request)(response, raw)
		}
	})
}

func TestRetryAfterADeadPooledConnectionDials(t *testing.T) {
	withEscalation(t, []float64{0.2, 2, 10}, func(t testing.TB, hedgeDelay time.Duration) {
		node := newNode(t, healthy)
		client := newClient(t, node.endpoint)
		client.nodes.hedgeDelay = testTimeout
		fillPool(t, client, node, 4)
		client.nodes.hedgeDelay = hedgeDelay
		mustLock(t, client)
		if count := len(node.requests("POST", "/locks/")); count != 2 {
			t.Fatalf("got %d attempts; want one on a dead connection and one on a new one", count)
		}
	})
}

func TestCallThatTimesOutDiscardsThePool(t *testing.T) {
	node := newNode(t, healthy)
	client := newClient(t, node.endpoint)
	client.nodes.hedgeDelay = testTimeout
	dialed := make(chan net.Conn, 16)
	transport := client.nodes.routes[node.endpoint].current(client.nodes.credentials.get()).calls.template
	transport.DialContext = func(_ context.Context, network, address string) (net.Conn, error) {
		connection, err := net.Dial(network, address)
		dialed <- connection
		return connection, err
	}
	fillPool(t, client, node, 4)
	pooled := []net.Conn{<-dialed, <-dialed, <-dialed, <-dialed}
	limited, cancel := context.WithCancel(ctx)
	go func() {
		eventually(t, "the request has arrived", func() bool { return len(node.requests("GET", "/dead")) > 0 })
		cancel()
	}()
	if _, err := client.Inspect(limited, "dead"); err == nil {
		t.Fatal("a dead connection responded")
	}
	eventually(t, "the pool is discarded", func() bool {
		for _, connection := range pooled {
			// This fails only for a closed connection.
			if connection.SetWriteDeadline(time.Time{}) == nil {
				return false
			}
		}
		return true
	})
}

func TestRenewalsAndReleasesBypassSaturatedReads(t *testing.T) {
	node := newNode(t, func(request *received) responder {
		if request.method == "GET" {
			return nil
		}
		return healthy(request)
	})
	client := newClient(t, node.endpoint)
	client.nodes.budgets[classOrdinary], client.nodes.hedgeDelay = make(semaphore, 2), testTimeout
	lock := mustLock(t, client, TTL(time.Hour))
	reading, stop := context.WithCancel(ctx)
	defer stop()
	for i := 0; i < 10; i++ {
		go client.Inspect(reading, "a")
	}
	eventually(t, "the reads use their budget", func() bool { return len(node.requests("GET", "")) >= 2 })
	if err := lock.held.renew(ctx, testTimeout, false); err != nil {
		t.Fatal(err)
	}
	if err := lock.Release(ctx); err != nil || len(node.requests("GET", "")) != 2 {
		t.Fatal(err, len(node.requests("GET", "")))
	}
}

func TestExhaustedDescriptorsAreNotReportedAsLostQuorum(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("Windows has no descriptor limit")
	}
	withEscalation(t, []float64{0.2, 3, 15}, func(t testing.TB, timeout time.Duration) {
		client := newClient(t, "nodes.test:1")
		client.timeout = timeout
		client.nodes.settings.lookUp = func(context.Context, string) ([]string, error) {
			return nil, os.NewSyscallError("socket", syscall.EMFILE)
		}
		_, err := client.Lock(ctx, "a")
		wants(t, err, ErrUnreachable, "out of file descriptors")
		if strings.Contains(err.Error(), "quorum") {
			t.Fatal(err)
		}
	})
}

func TestEndpointURLsHaveDefaultPortsAndPrefixes(t *testing.T) {
	found, err := reading(Options{Endpoints: []string{"https://a/x/y/", "https://[::1]", "http://b", "c:1/x"}}, nil)
	if want := []string{"a:443/x/y", "[::1]:443", "b:80", "c:1/x"}; err != nil || !reflect.DeepEqual(found.endpoints, want) {
		t.Fatal(found, err)
	}
	for _, text := range []string{"ftp://a:1", "http://a/x?y", "http://a/%zz", "https://"} {
		_, err := reading(Options{Endpoints: []string{text}}, nil)
		wants(t, err, ErrSettings, "invalid endpoint")
	}
}

func TestPathPrefixPrecedesEveryPath(t *testing.T) {
	node := newNode(t, healthy)
	if err := mustLock(t, newClient(t, "http://"+node.endpoint+"/gate/"), Wait(time.Minute)).Release(ctx); err != nil {
		t.Fatal(err)
	}
	if len(node.requests("POST", "/gate/v1/locks/a")) == 0 || len(node.requests("DELETE", "/gate/v1/leases/")) == 0 {
		t.Fatal("a request lacks the prefix")
	}
}

// newProxy starts a proxy for the user "me" with the password "s3@cret". It tunnels every CONNECT to
// target, and responds to other requests itself, with their URL as the lock name.
func newProxy(t *testing.T, target string) string {
	proxy := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		presented := request.Header.Get("Proxy-Authorization")
		if presented != "Basic "+base64.StdEncoding.EncodeToString([]byte("me:s3@cret")) {
			http.Error(response, presented, http.StatusProxyAuthRequired)
			return
		}
		if request.Method != http.MethodConnect {
			sends(200, "application/json", fields{"lock": request.RequestURI})(response, request)
			return
		}
		far, err := net.Dial("tcp", target)
		if err != nil {
			t.Error(err)
			return
		}
		near, _, _ := response.(http.Hijacker).Hijack()
		defer near.Close()
		t.Cleanup(func() { far.Close() })
		_, _ = io.WriteString(near, "HTTP/1.1 200 OK\r\n\r\n")
		go io.Copy(far, near)
		_, _ = io.Copy(near, far)
	}))
	t.Cleanup(proxy.Close)
	return proxy.Listener.Addr().String()
}

func inspectWith(t *testing.T, options Options) (*LockState, error) {
	t.Helper()
	options.Timeout = testTimeout
	client, err := New(options)
	if err != nil {
		return nil, err
	}
	return client.Inspect(ctx, "a")
}

func TestProxyCarriesPlaintextAndTLSRequests(t *testing.T) {
	cert, key := newCertificate(t)
	proxy := newProxy(t, newSecureNode(t, cert, key, 0))
	t.Setenv("OARLOCK_PROXY", "http://me:s3%40cret@"+proxy)
	state, err := inspectWith(t, Options{Endpoints: []string{"http://nodes.test:1/gate"}})
	if err != nil || state.Lock != "http://nodes.test:1/gate/v1/locks/a" {
		t.Fatal(state, err)
	}
	if _, err := inspectWith(t, Options{Endpoints: []string{"https://nodes.test"}, CA: cert, Token: "secret"}); err != nil {
		t.Fatal(err)
	}
}

func TestProxyCredentialsAreNeverQuoted(t *testing.T) {
	proxy := newProxy(t, "")
	for _, endpoint := range []string{"http://nodes.test", "https://nodes.test"} {
		_, err := inspectWith(t, Options{Endpoints: []string{endpoint}, Proxy: "http://me:wrong@" + proxy})
		wants(t, err, ErrUnreachable, "proxy authentication failed")
		if strings.Contains(err.Error(), "wrong") || strings.Contains(err.Error(), "Basic") {
			t.Error(err)
		}
	}
	for _, invalid := range []string{"me:wrong@a:1", "socks5://me:wrong@a:1", "http://me:wrong/x@a:1", "http://me:wrong@a"} {
		_, err := New(Options{Proxy: invalid})
		wants(t, err, ErrSettings, "invalid proxy URL")
		if strings.Contains(err.Error(), "wrong") {
			t.Error(err)
		}
	}
}

func TestTunnelDeniedWith401ReportsTheProxyPassword(t *testing.T) {
	proxy := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, _ *http.Request) {
		response.WriteHeader(http.StatusUnauthorized)
	}))
	t.Cleanup(proxy.Close)
	_, err := inspectWith(t, Options{Endpoints: []string{"https://nodes.test"}, Proxy: proxy.URL})
	wants(t, err, ErrUnreachable, "proxy authentication failed")
}

func TestAccessTokenIsNotSentInPlaintextThroughAProxy(t *testing.T) {
	options := Options{Endpoints: []string{"nodes.test:1"}, Token: "secret", Proxy: "http://me:s3%40cret@" + newProxy(t, "")}
	_, err := inspectWith(t, options)
	wants(t, err, ErrSettings, "nodes.test:1 is neither local nor encrypted")
	options.Endpoints = []string{"localhost:1"}
	if _, err := inspectWith(t, options); err != nil {
		t.Fatal(err)
	}
	client, _ := New(options)
	client.nodes.settings.isLoopback = func(net.IP) bool { return false }
	_, err = client.Inspect(ctx, "a")
	wants(t, err, ErrSettings, client.nodes.settings.proxy.Host+" is neither local")
}

// Go reads the trust store and the proxy variables once per process, so this test runs in a child.
func TestHTTPSUsesTheSystemTrustStore(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("SSL_CERT_FILE does not configure the trust store of this system")
	}
	if endpoint := os.Getenv("TEST_ENDPOINT"); endpoint != "" {
		client := newClient(t, endpoint)
		client.nodes.settings.lookUp = func(_ context.Context, host string) ([]string, error) {
			return []string{"127.0.0.1"}, nil
		}
		if _, err := client.Inspect(ctx, "a"); err != nil {
			t.Fatal(err)
		}
		return
	}
	cert, key := newCertificate(t)
	_, port, _ := net.SplitHostPort(newSecureNode(t, cert, key, 0))
	child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), "TEST_ENDPOINT=https://nodes.test:"+port, "SSL_CERT_FILE="+written(t, cert),
		"HTTPS_PROXY=http://"+refusing(t), "NO_PROXY=", "no_proxy=")
	if output, err := child.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
}
