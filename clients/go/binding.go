package oarlock

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
)

// An address can lead to another cluster, which would grant locks that are held in the client's own.
// A client therefore binds itself to the first cluster ID that it receives. It sends that ID with
// every request, so that other clusters reject the request, and checks the ID of every response.
//
// Each call, lock and watcher keeps the binding under which it began. A restore only replaces the ID
// of the binding, so they all continue. A change to an unrelated cluster (see clusterchange.go) ends
// the binding, and everything that uses it. Only later calls get the new binding, so a retry or a
// cleanup cannot reach the new cluster. Client.Close ends the binding without a successor.
const (
	clusterHeader      = "Oarlock-Cluster"
	restoredFromHeader = "Oarlock-Restored-From"
)

var clusterIDPattern = regexp.MustCompile(`^[0-9a-f]{32}$`)

// parseClusterID returns the ID in lower case, or "" if text is not a cluster ID.
func parseClusterID(text string) string {
	if id := strings.ToLower(text); clusterIDPattern.MatchString(id) {
		return id
	}
	return ""
}

// bindings has the current binding of a client.
type bindings struct {
	// mutex also protects the ID of each binding.
	mutex  sync.Mutex
	latest *binding
}

// binding is the period in which a client uses one cluster, and the clusters restored from it.
type binding struct {
	owner *bindings
	// id is "" until a response has had an ID.
	id string
	// hasReachedNode is true once a node of the cluster has responded, with or without an ID.
	hasReachedNode atomic.Bool
	quorumHint     quorumHint
	streak         rejectionStreak

	// ctx is done when the binding has ended. endedBy is set before that.
	ctx     context.Context
	cancel  context.CancelFunc
	endedBy atomic.Pointer[clientError]
}

func newBindings(firstID string) *bindings {
	all := &bindings{}
	all.start(firstID)
	return all
}

// start replaces the current binding. The caller must hold the mutex.
func (b *bindings) start(id string) {
	b.latest = &binding{owner: b, id: id}
	b.latest.ctx, b.latest.cancel = context.WithCancel(context.Background())
}

// current returns the binding for a call that starts now.
func (b *bindings) current() *binding {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	return b.latest
}

// close ends the current binding permanently.
func (b *bindings) close() {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	b.latest.end(&clientError{ErrClosed, "the client was closed"})
}

// changeCluster ends the binding, and starts one with nextID. It returns false if the
// binding has already ended, or has followed a restore since the mismatch.
func (b *binding) changeCluster(mismatch clusterMismatch, nextID string) bool {
	b.owner.mutex.Lock()
	defer b.owner.mutex.Unlock()
	if b.endReason() != nil || b.id != mismatch.own {
		return false
	}
	b.end(mismatch.changeReason())
	b.owner.start(nextID)
	// The rejections came from the nodes of the new cluster.
	b.owner.latest.hasReachedNode.Store(true)
	return true
}

func (b *binding) end(reason *clientError) {
	b.endedBy.Store(reason)
	b.cancel()
}

// endReason returns nil until the binding has ended.
func (b *binding) endReason() error {
	if reason := b.endedBy.Load(); reason != nil {
		return reason
	}
	return nil
}

// limit returns a child of ctx that is also done when the binding ends.
func (b *binding) limit(ctx context.Context) (context.Context, context.CancelFunc) {
	limited, cancel := context.WithCancel(ctx)
	go func() {
		select {
		case <-b.ctx.Done():
			cancel()
		case <-limited.Done():
		}
	}()
	return limited, cancel
}

func (b *binding) clusterID() string {
	b.owner.mutex.Lock()
	defer b.owner.mutex.Unlock()
	return b.id
}

// check returns a mismatch if a response is from another cluster. Otherwise it keeps the response's
// ID. It compares with the current ID, and not with that of the request: if concurrent first requests
// reach different clusters, only the first response may win.
//
// Only 421 "wrong-cluster" shows that the request was not applied. Any other response may come from a
// restored cluster, through a proxy that drops a header.
func (b *binding) check(response *http.Response) (mismatch *clusterMismatch, notApplied bool) {
	isRejected := isWrongCluster(response)
	id := parseClusterID(response.Header.Get(clusterHeader))
	restoredFrom := parseClusterID(response.Header.Get(restoredFromHeader))

	b.owner.mutex.Lock()
	defer b.owner.mutex.Unlock()
	switch {
	case isRejected:
		return &clusterMismatch{own: b.id, other: id}, true
	case id == "":
		// `oarlock dev`, fakes, older nodes and proxies send no ID.
		return nil, false
	case b.id == "" || b.id == id || b.id == restoredFrom:
		b.id = id
		b.hasReachedNode.Store(true)
		return nil, false
	}
	return &clusterMismatch{own: b.id, other: id}, false
}

// isWrongCluster reports whether a node has rejected the request's cluster ID. Other errors have the
// same status, so it reads the body, and leaves a copy in the response.
func isWrongCluster(response *http.Response) bool {
	if response.StatusCode != http.StatusMisdirectedRequest {
		return false
	}
	defer response.Body.Close()
	// A truncated body is no problem document, so the attempt fails in any case.
	body, _ := io.ReadAll(io.LimitReader(response.Body, responseBytesMax))
	response.Body = io.NopCloser(bytes.NewReader(body))
	return parseRejection(body).Type == typeWrongCluster
}

// clusterMismatch has the IDs of a client and of a node of another cluster. other is "" if the node
// sent no ID.
type clusterMismatch struct{ own, other string }

// attemptReason describes why one attempt has failed.
func (m clusterMismatch) attemptReason() string {
	return fmt.Sprintf("the node belongs to %s, but this client uses %s", clusterName(m.other), clusterName(m.own))
}

// changeReason returns the error of the calls that end because all endpoints have this mismatch.
func (m clusterMismatch) changeReason() *clientError {
	return &clientError{ErrUnreachable,
		fmt.Sprintf("the endpoints now belong to %s, not to %s", clusterName(m.other), clusterName(m.own))}
}

func clusterName(id string) string {
	if id == "" {
		return "another cluster"
	}
	return "cluster " + id
}
