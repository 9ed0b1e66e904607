package oarlock

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	// cleanupMost is how long a cancelled call waits until nothing of it is left behind. The rest
	// goes on in the background.
	cleanupMost = 3 * time.Second
	// placesMost is how many places in queues are buffered for a slow OnWait.
	placesMost = 4 * claimsMost
)

// attempt is one call for locks. It has a life of its own, because a call that is cancelled has to
// leave the queue, or give back what is granted at this moment.
type attempt struct {
	client *Client
	spec   *lockSpec
	// until is when the wait ends, by the clock of leases.
	until time.Duration
	// program is the context of the program, and the parent of that of the lock.
	program context.Context
	ctx     context.Context
	stop    context.CancelFunc
	// places are passed to OnWait by the goroutine that asked.
	places chan place
	done   chan struct{}

	// All below belongs to the goroutine that asks, until done is closed.
	held *holding
	err  error
	// request is the last one, and leaseIDs are its places in queues, by the names of the locks.
	request  *request
	leaseIDs map[string]string
}

// acquire takes the locks, or waits for them as long as the spec allows.
func (c *Client) acquire(ctx context.Context, spec *lockSpec) (*Lock, error) {
	until := spec.waitsUntil()
	if err := c.settleInheritedName(ctx, spec); err != nil {
		return nil, err
	}
	for {
		held, err := c.attempt(ctx, spec, until)
		if err != nil {
			return nil, err
		}
		if held.state() == nil {
			return &Lock{held: held}, nil
		}
		// While OnWait was busy, or the machine was suspended.
		c.warn("%s: the program had not begun to use it; asking anew", held.names)
	}
}

// attempt asks for the locks until the wait is over. What it returns is renewed since the grant, and
// may be lost: OnWait can take longer than any lock lasts.
func (c *Client) attempt(ctx context.Context, spec *lockSpec, until time.Duration) (*holding, error) {
	if err := ctx.Err(); err != nil {
		return nil, spec.givenUp(err)
	}
	a := &attempt{
		client: c, spec: spec, until: until, program: ctx,
		places: make(chan place, placesMost), done: make(chan struct{}),
	}
	a.ctx, a.stop = context.WithCancel(context.Background())
	go a.run()
	hasReturned := false
	defer func() {
		if !hasReturned {
			// OnWait ended the goroutine of the program.
			go a.abandon()
		}
	}()
	a.follow(ctx)
	hasReturned = true
	if ctx.Err() == nil {
		if errors.Is(a.err, ErrUnknown) {
			go a.abandon()
		}
		return a.held, a.err
	}
	cleaned := make(chan struct{})
	go func() {
		defer close(cleaned)
		a.abandon()
	}()
	waitFor(cleaned, cleanupMost)
	return nil, spec.givenUp(ctx.Err())
}

// follow passes each place to OnWait until the call is over, or the program gives up.
func (a *attempt) follow(ctx context.Context) {
	for {
		select {
		case place := <-a.places:
			a.spec.report(place)
		case <-ctx.Done():
			return
		case <-a.done:
			return
		}
	}
}

// report passes a place to OnWait.
func (s *lockSpec) report(place place) {
	if s.onWait != nil {
		s.onWait(Place{
			Lock:     place.Lock,
			Position: place.Position,
			Estimate: time.Duration(place.EstimateMs) * time.Millisecond,
			Reason:   place.Why.Text,
		})
	}
}

// waitsUntil returns when a wait that begins now ends, by the clock of leases.
func (s *lockSpec) waitsUntil() time.Duration {
	now := sinceBoot()
	return now + least(s.wait, forever-now)
}

func (s *lockSpec) givenUp(err error) error {
	return fmt.Errorf("oarlock: %s: the program gave up: %w", s.names(), err)
}

func waitFor(event <-chan struct{}, limit time.Duration) {
	timer := time.NewTimer(limit)
	defer timer.Stop()
	select {
	case <-event:
	case <-timer.C:
	}
}

// run asks until there is an answer that counts for the whole wait.
func (a *attempt) run() {
	defer close(a.done)
	defer a.stop()
	// A request that does not wait may lose its grant by slow answers, and then asks anew for as
	// long as a call may take.
	again := a.until
	if a.spec.wait == 0 {
		again += a.client.timeout
	}
	for {
		left := most(a.until-sinceBoot(), 0)
		if a.spec.wait > 0 {
			left = most(left, time.Millisecond)
		}
		a.held, a.err = a.ask(least(left, waitOnceMost))
		var refused *Refused
		if !errors.As(a.err, &refused) {
			return
		}
		switch {
		case refused.Type == typeWaitTimeout && left > waitOnceMost:
		case refused.isEnded() && refused.How == "released":
			// The program gave the place up by its lease id.
			return
		case refused.isEnded() && sinceBoot() < again:
			a.client.warn("%s: the place in the queue was lost; asking anew", a.spec.names())
		default:
			refused.placeLost = refused.isEnded()
			return
		}
	}
}

// ask sends one request for the locks, and stands in their queues for so long.
func (a *attempt) ask(wait time.Duration) (*holding, error) {
	a.request, a.leaseIDs = a.spec.request(wait), map[string]string{}
	ctx, cancel := context.WithTimeout(a.ctx, wait+a.client.timeout)
	defer cancel()
	answer, err := a.answered(ctx, a.request, wait)
	if err != nil {
		return nil, err
	}
	leases, err := leasesOf(answer)
	if err != nil {
		return nil, err
	}
	held := newHolding(a.program, a.client, a.spec, leases)
	if err := held.confirm(a.ctx); err != nil {
		held.drop()
		a.client.giveBack(leases)
		return nil, err
	}
	held.keep()
	return held, nil
}

func (a *attempt) answered(ctx context.Context, request *request, wait time.Duration) (*answer, error) {
	if wait > 0 {
		return a.client.nodes.wait(ctx, request, a.recordPlace)
	}
	return a.client.askOnce(ctx, a.spec, request, a.client.giveBackLate)
}

// askOnce asks for locks without a wait, and makes a refusal final for all copies of the request.
func (c *Client) askOnce(
	ctx context.Context, spec *lockSpec, request *request, late func(*answer),
) (*answer, error) {
	nodes := c.nodes
	answer, err := nodes.ask(ctx, request, nodes.patience, late)
	var refused *Refused
	isRefused := errors.As(err, &refused) && (refused.Type == typeHeld || refused.Type == typeFrozen)
	if !isRefused || request.sends.Load() < 2 {
		return answer, err
	}
	// The cluster does not remember a request that it refused at once: a slow node could send a copy
	// to the leader when the lock is free again.
	answer, err = nodes.ask(ctx, request.settling(), nodes.patience, late)
	switch {
	case err == nil:
		return answer, nil
	case errors.As(err, new(*Refused)) && !isOfOneCopy(err):
		return nil, refused
	}
	return nil, explain(ErrUnknown, "%s was held, and a node that is silent may still take it: %v",
		spec.names(), err)
}

func (a *attempt) recordPlace(place place) {
	a.leaseIDs[place.Lock] = place.LeaseID
	select {
	case a.places <- place:
	default:
	}
}

// abandon leaves the queue, or gives back what is granted meanwhile.
func (a *attempt) abandon() {
	a.stop()
	<-a.done
	switch {
	case a.held != nil:
		a.held.drop()
		a.client.giveBack(a.held.leases)
	case !errors.Is(a.err, ErrUnknown):
		// Nothing was sent, or the cluster refused it.
	case len(a.leaseIDs) == len(a.spec.claims) && !a.spec.terms.Any:
		a.client.giveBack(placesOf(a.leaseIDs))
	default:
		a.client.giveBack(a.find())
	}
}

// find returns what the last request holds or waits for, though its answer was lost: the cluster returns
// it to a repeat under the same id. No copy of the request takes a lock later.
func (a *attempt) find() []*lease {
	ctx, stop := context.WithTimeout(context.Background(), a.client.timeout)
	defer stop()
	leaseIDs := map[string]string{}
	answer, err := a.client.nodes.wait(ctx, a.request.settling(), func(place place) {
		leaseIDs[place.Lock] = place.LeaseID
		if len(leaseIDs) == len(a.spec.claims) {
			stop()
		}
	})
	if err == nil {
		leases, _ := leasesOf(answer)
		return leases
	}
	// After a refusal nothing is left.
	if len(leaseIDs) == 0 && !errors.As(err, new(*Refused)) {
		a.client.warn("%s may stay closed until the TTL ends: %v", a.spec.names(), err)
	}
	return placesOf(leaseIDs)
}

// placesOf returns the leases of a request that waits.
func placesOf(leaseIDs map[string]string) []*lease {
	var leases []*lease
	for name, id := range leaseIDs {
		// Nodes of the first release do not send it.
		if id != "" {
			leases = append(leases, &lease{Lock: name, LeaseID: id})
		}
	}
	return leases
}

// giveBackLate takes the answer of a slow node to a request that has failed since.
func (c *Client) giveBackLate(late *answer) {
	if leases, err := leasesOf(late); err == nil {
		c.giveBack(leases)
	}
}

// giveBack releases leases that are held, and leaves the queues of those that wait, for a program
// that does not see the result.
func (c *Client) giveBack(leases []*lease) {
	ctx, cancel := context.WithTimeout(context.Background(), c.timeout)
	defer cancel()
	err := c.releaseAll(ctx, leases)
	// What a refusal is about had ended before.
	if err != nil && !errors.As(err, new(*Refused)) {
		c.warn("a lock may stay closed until its TTL ends: %v", err)
	}
}

// releaseAll ends leases, side by side.
func (c *Client) releaseAll(ctx context.Context, leases []*lease) error {
	results := make(chan error, len(leases))
	for _, one := range leases {
		request := newRequest("DELETE", "/v1/leases/"+one.LeaseID, "released", nil)
		go func() {
			_, err := c.nodes.ask(ctx, request, c.nodes.patience, nil)
			results <- err
		}()
	}
	var failure error
	for range leases {
		if err := <-results; err != nil {
			failure = err
		}
	}
	return failure
}
