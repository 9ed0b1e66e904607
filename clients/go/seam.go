package oarlock

import (
	"io"
	"log"
	"net/http"
	"time"

	"oarlock/internal/seam"
)

func init() {
	seam.NewClient = func(endpoint string, transport http.RoundTripper, timeout time.Duration) (any, error) {
		options := Options{Endpoints: []string{endpoint}, Timeout: timeout, ErrorLog: log.New(io.Discard, "", 0)}
		client, err := newWithVariables(options, func(string) string { return "" })
		if err == nil {
			client.nodes.transport = transport
		}
		return client, err
	}
	seam.RenewNow = func(name string) {
		for held := range processLocks.holdersOf(name) {
			held.renewAndCheck()
		}
	}
	seam.StopRenewals = func(client any) {
		client.(*Client).releases.stop()
		for _, held := range client.(*Client).nodes.scheduler.all() {
			_, _ = held.release()
		}
	}
}
