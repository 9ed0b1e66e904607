package oarlock

import (
	"net/http"
	"os"
	"os/exec"
	"syscall"
	"testing"
	"time"
)

// The client runs in a child process, which is stopped while its response arrives.
func TestPausedClientDoesNotHedgeARequestThatHasAResponse(t *testing.T) {
	if endpoint := os.Getenv("TEST_ENDPOINT"); endpoint != "" {
		client := newClient(t, endpoint)
		client.nodes.hedgeDelay, _ = time.ParseDuration(os.Getenv("TEST_HEDGE_DELAY"))
		// The signal stops the threads one by one, so a second request could meet two pauses.
		if _, err := client.Inspect(ctx, "a"); err != nil {
			t.Fatal(err)
		}
		return
	}
	withEscalation(t, []float64{0.2, 1, 4}, func(t testing.TB, hedgeDelay time.Duration) {
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		started := make(chan struct{})
		node := newNode(t, func(request *received) responder {
			return func(response http.ResponseWriter, raw *http.Request) {
				<-started
				_ = child.Process.Signal(syscall.SIGSTOP)
				time.AfterFunc(2*hedgeDelay, func() { _ = child.Process.Signal(syscall.SIGCONT) })
				healthy(request)(response, raw)
			}
		})
		child.Env = append(os.Environ(), "TEST_ENDPOINT="+node.endpoint, "TEST_HEDGE_DELAY="+hedgeDelay.String())
		err := child.Start()
		close(started)
		if err == nil {
			err = child.Wait()
		}
		if err != nil || node.connected() != 1 {
			t.Fatalf("the client used %d connections: %v", node.connected(), err)
		}
	})
}
