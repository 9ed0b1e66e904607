package oarlock

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"time"
)

// A request goes to one node. If that node is silent for a while, the next one is asked as well, and
// the first answer counts: a hung node delays a call by that while only, and a slow cluster still
// answers. This is safe because every request that changes something is repeatable, or is sent once.
//
//	answered   return it, or the refusal of the cluster
//	missed     certainly not done: ask the next node
//	doubt      perhaps done: ask the next node; without an answer the outcome is unknown
//
// A certificate that no node accepts ends the call: it would be refused again.
const (
	// patienceFirst is how long a node may be silent before the next one is asked, too.
	patienceFirst = 3 * time.Second
	// First and longest pause after all nodes failed; half of it is random.
	pauseLeast, pauseMost = 50 * time.Millisecond, time.Second
	// lastTryLeast is what a further try of a change needs before the deadline, or half of a shorter call.
	lastTryLeast = 200 * time.Millisecond
	// pauseBeyond is the pause of a try that is too late. The call ends first.
	pauseBeyond = time.Hour
)

// longer lets the patience grow with each silent node, to spare a cluster that is merely slow.
func longer(patience time.Duration) time.Duration { return patience * 3 / 2 }

// nodes are the nodes that the settings name, and the connections to them.
type nodes struct {
	settings    *settings
	credentials *credentials
	// routes are the ways to the endpoints.
	routes map[string]*route
	// patience, silence and lastTry differ in tests.
	patience, silence, lastTry time.Duration

	mutex sync.Mutex
	// first is the node that is asked first: the last one that gave no reason for doubt.
	first int
}

func newNodes(settings *settings, warn func(string, ...any)) *nodes {
	routes := map[string]*route{}
	for _, endpoint := range settings.endpoints {
		routes[endpoint] = &route{settings: settings}
	}
	return &nodes{
		settings:    settings,
		credentials: &credentials{read: settings.read, warn: warn, current: settings.identity, readAt: sinceBoot()},
		routes:      routes,
		patience:    patienceFirst,
		silence:     silenceMost,
		lastTry:     lastTryLeast,
	}
}

// avoid lets later calls begin with another node, and later tries with another address.
func (n *nodes) avoid(failed *try) {
	if address, ok := failed.address.Load().(string); ok {
		n.routes[failed.endpoint].avoid(address)
	}
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if n.settings.endpoints[n.first] == failed.endpoint {
		n.first = (n.first + 1) % len(n.settings.endpoints)
	}
}

func (n *nodes) inOrder() []string {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	all := n.settings.endpoints
	return append(append([]string(nil), all[n.first:]...), all[:n.first]...)
}

// ask returns the answer to a request, or a *Refused, or why there is no answer before the context
// ends. If it fails while tries are under way, late receives the answer of one that succeeds.
func (n *nodes) ask(
	ctx context.Context, request *request, patience time.Duration, late func(*answer),
) (*answer, error) {
	search := newSearch(ctx, n, request)
	// A try that is under way may outlast the call, but none begins after it.
	call, end := context.WithCancel(ctx)
	defer end()
	tries, stop := context.WithCancel(context.Background())
	results, pending := make(chan *try), 0
	found, err := func() (*answer, error) {
		for ctx.Err() == nil {
			newest := search.next()
			pending++
			go func() {
				newest.run(call, tries)
				select {
				case results <- newest:
				case <-tries.Done():
				}
			}()
			answer, err := search.follow(ctx, newest, results, &pending, &patience)
			if answer != nil || err != nil {
				return answer, err
			}
		}
		return nil, search.failure("")
	}()
	if err == nil || late == nil || pending == 0 {
		stop()
		return found, err
	}
	go func() {
		defer stop()
		for ; pending > 0; pending-- {
			if done := <-results; done.answer != nil {
				late(done.answer)
			}
		}
	}()
	return nil, err
}

// follow waits until the newest try has failed or been silent for too long.
func (s *search) follow(
	ctx context.Context, newest *try, results <-chan *try, pending *int, patience *time.Duration,
) (*answer, error) {
	timer := time.NewTimer(newest.pause + *patience)
	defer timer.Stop()
	silent := timer.C
	if s.request.once {
		silent = nil
	}
	for {
		select {
		case done := <-results:
			*pending--
			answer, err := s.judge(done)
			if answer != nil || err != nil || done == newest {
				return answer, err
			}
		case <-silent:
			s.nodes.avoid(newest)
			*patience = longer(*patience)
			return nil, nil
		case <-ctx.Done():
			return nil, nil
		}
	}
}

// search is one call on its way through the nodes, and what is known of its outcome.
type search struct {
	nodes       *nodes
	request     *request
	endpoints   []string
	tries       []*try
	why         string
	uncertified string
	foreign     int
	// sendsUntil is the last moment for a further try, or zero. A later one would be cut off, and turn
	// a certain refusal into an unknown outcome.
	sendsUntil time.Time
}

func newSearch(ctx context.Context, nodes *nodes, request *request) *search {
	s := &search{nodes: nodes, request: request, endpoints: nodes.inOrder(), why: "no node answered"}
	if ends, ok := ctx.Deadline(); ok && request.method != http.MethodGet && !request.isRenewal {
		s.sendsUntil = ends.Add(-least(nodes.lastTry, time.Until(ends)/2))
	}
	return s
}

// isTooLate says whether a further try after this pause would have too little time.
func (s *search) isTooLate(pause time.Duration) bool {
	return !s.sendsUntil.IsZero() && time.Until(s.sendsUntil) < pause
}

// next returns the next try. After each round of all nodes it begins with a pause.
func (s *search) next() *try {
	round, place := len(s.tries)/len(s.endpoints), len(s.tries)%len(s.endpoints)
	next := &try{nodes: s.nodes, request: s.request, endpoint: s.endpoints[place]}
	if round > 0 && place == 0 {
		pause := pauseMost
		if round < 5 {
			pause = least(pauseLeast<<uint(round), pauseMost)
		}
		next.pause = spread(pause, 0.5)
	}
	if len(s.tries) > 0 && !s.isInDoubt() && s.isTooLate(next.pause) {
		next.pause = pauseBeyond
	}
	s.tries = append(s.tries, next)
	return next
}

// judge returns the answer that a try brought, or neither an answer nor an error if another try may
// do better.
func (s *search) judge(done *try) (*answer, error) {
	if done.err == nil {
		return done.answer, nil
	}
	var failure *failed
	if !errors.As(done.err, &failure) {
		saysLittle := errors.Is(done.err, ErrSettings) || isOfOneCopy(done.err)
		if saysLittle && s.isInDoubt() {
			return nil, s.failure(done.err.Error())
		}
		return nil, done.err
	}
	s.why = failure.why
	if s.foreign++; !failure.foreign {
		s.foreign = 0
	}
	if failure.uncertified {
		s.uncertified = failure.why
	}
	if s.request.once && s.isInDoubt() {
		return nil, s.failure("")
	}
	if s.foreign >= len(s.endpoints) && !s.isInDoubt() {
		return nil, explain(ErrUnreachable, "%s; check the endpoints", s.why)
	}
	if s.uncertified != "" && len(s.tries) >= len(s.endpoints) && !s.isAccepted() {
		return nil, &Refused{Type: typeCertificate, Detail: s.uncertified, Outcome: "not_done"}
	}
	return nil, nil
}

// isAccepted says whether any node took the request. Nodes learn of authorities one after the other,
// so another one will accept the certificate, too.
func (s *search) isAccepted() bool {
	for _, try := range s.tries {
		if try.isAnswered.Load() || try.isInDoubt() {
			return true
		}
	}
	return false
}

func (s *search) isInDoubt() bool {
	if s.request.method == http.MethodGet {
		return false
	}
	for _, try := range s.tries {
		if try.isInDoubt() {
			return true
		}
	}
	return false
}

// failure returns the error for a call that no node answered.
func (s *search) failure(why string) error {
	if why == "" {
		why = s.why
	}
	if s.isInDoubt() {
		return explain(ErrUnknown, "the answer was lost, and the request may have taken effect (%s); "+
			"look at the lock before you act on either", why)
	}
	return unreachable(why)
}

func unreachable(why string) error {
	return explain(ErrUnreachable, "no node could answer in time (%s); check the endpoints, and whether "+
		"the nodes run and have a majority", why)
}

// each asks all nodes once, side by side, and returns what those that answer say.
func (n *nodes) each(ctx context.Context, request *request) ([]*answer, error) {
	results := make(chan *try, len(n.settings.endpoints))
	for _, endpoint := range n.settings.endpoints {
		go func(endpoint string) {
			one := &try{nodes: n, request: request, endpoint: endpoint}
			one.run(ctx, ctx)
			results <- one
		}(endpoint)
	}
	var answers []*answer
	why := error(fmt.Errorf("no node is named"))
	for range n.settings.endpoints {
		var failure *failed
		switch done := <-results; {
		case done.err == nil:
			answers = append(answers, done.answer)
		case errors.As(done.err, &failure):
			why = done.err
		default:
			return nil, done.err
		}
	}
	if len(answers) == 0 {
		return nil, unreachable(why.Error())
	}
	return answers, nil
}
