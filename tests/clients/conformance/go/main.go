// The driver for the Go client. It reads commands from standard input and writes events to standard
// output.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"oarlock"
	"oarlock/oarlocktest"
)

// driver tracks the requested locks by label.
type driver struct {
	client *oarlock.Client
	// clientErr is the reason why the client could not be created.
	clientErr error
	holds     map[string]*hold
	working   sync.WaitGroup
}

func main() {
	if len(os.Args) > 1 && os.Args[1] == "serve-fake" {
		serveFake()
		return
	}
	// Without the variable, the timeout is zero, which selects the default.
	timeout, _ := strconv.ParseFloat(os.Getenv("OARLOCK_DRIVER_TIMEOUT"), 64)
	client, err := oarlock.New(oarlock.Options{Timeout: seconds(timeout)})
	driver := &driver{client: client, clientErr: err, holds: map[string]*hold{}}
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() && strings.TrimSpace(lines.Text()) != "quit" {
		if !driver.execute(strings.Fields(lines.Text())) {
			fmt.Fprintf(os.Stderr, "unknown command `%s`; see the README of the conformance suite\n", lines.Text())
			os.Exit(2)
		}
	}
	for _, hold := range driver.holds {
		driver.start(hold.release)
	}
	driver.working.Wait()
}

// serveFake serves the in-memory fake over HTTP until standard input closes. Each line of the input
// selects an outage.
func serveFake() {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fake := oarlocktest.NewHandler().(interface {
		http.Handler
		StartOutage(oarlocktest.Outage)
		EndOutage()
	})
	go func() { log.Fatal(http.Serve(listener, fake)) }()
	emit("listening", listener.Addr())
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if lines.Text() == "none" {
			fake.EndOutage()
		} else {
			fake.StartOutage(oarlocktest.Outage(lines.Text()))
		}
		emit("outage", lines.Text())
	}
}

func (d *driver) start(work func()) {
	d.working.Add(1)
	go func() {
		defer d.working.Done()
		work()
	}()
}

// execute starts the command on a line. It returns false if the line is not a valid command.
func (d *driver) execute(words []string) bool {
	switch {
	case len(words) == 0:
	case len(words) >= 3 && words[0] == "lock":
		words, busy := busyFor(words)
		claims, options, ok := parseLock(strings.Split(words[2], ","), words[3:])
		if !ok {
			return false
		}
		hold := &hold{label: words[1], claims: claims, taken: make(chan struct{})}
		options = append(options, oarlock.OnWait(func(place oarlock.Place) {
			emit(hold.label, "waiting", place.Position)
			time.Sleep(busy)
			busy = 0
		}))
		hold.ctx, hold.cancel = context.WithCancel(context.Background())
		d.holds[hold.label] = hold
		d.start(func() { hold.take(d, options) })
	case len(words) == 2 && words[0] == "release" && d.holds[words[1]] != nil:
		d.start(d.holds[words[1]].release)
		delete(d.holds, words[1])
	case len(words) == 3 && words[0] == "inspect":
		d.start(func() { d.inspect(words[1], words[2]) })
	case len(words) == 4 && words[0] == "call" && methods[words[2]] != nil:
		d.start(func() { d.call(words[1], words[2], words[3]) })
	default:
		return false
	}
	return true
}

func (d *driver) inspect(label, name string) {
	if d.clientErr != nil {
		emit(label, "refused", kind(d.clientErr), now(), oneLine(d.clientErr))
		return
	}
	state, err := d.client.Inspect(context.Background(), name)
	switch {
	case err != nil:
		emit(label, "refused", kind(err), now(), oneLine(err))
	case len(state.Holders) == 0:
		emit(label, "sees", "nobody")
	default:
		emit(label, "sees", strings.Join(state.Owners(), ","))
	}
}

// busyFor extracts the option `busy`: how long the first call of the queue callback blocks.
func busyFor(words []string) ([]string, time.Duration) {
	var rest []string
	var busy time.Duration
	for _, word := range words {
		if value := strings.TrimPrefix(word, "busy="); value != word {
			number, _ := strconv.ParseFloat(value, 64)
			busy = seconds(number)
			continue
		}
		rest = append(rest, word)
	}
	return rest, busy
}

// parseLock converts the names and options of a `lock` command to arguments for the client.
func parseLock(names, words []string) ([]oarlock.Claim, []oarlock.LockOption, bool) {
	var claim oarlock.Claim
	var options []oarlock.LockOption
	for _, word := range words {
		name, value, _ := strings.Cut(word, "=")
		key := strings.TrimPrefix(name, "metadata.")
		number, err := strconv.ParseFloat(value, 64)
		switch {
		case word == "shared":
			claim.Shared = true
		case key != name:
			options = append(options, oarlock.Metadata(map[string]string{key: value}))
		case name == "pipeline":
			options = append(options, oarlock.Pipeline(value))
		case word == "wait=Infinity":
			options = append(options, oarlock.Wait(oarlock.Forever))
		case err != nil:
			return nil, nil, false
		case name == "ttl":
			options = append(options, oarlock.TTL(seconds(number)))
		case name == "wait":
			options = append(options, oarlock.Wait(seconds(number)))
		case name == "build":
			options = append(options, oarlock.Build(uint64(number)))
		case name == "max-hold":
			options = append(options, oarlock.MaxHold(seconds(number)))
		case name == "permits":
			claim.Permits = int(number)
		case name == "limit":
			claim.Limit = int(number)
		default:
			return nil, nil, false
		}
	}
	claims := make([]oarlock.Claim, len(names))
	for i, name := range names {
		claims[i] = claim
		claims[i].Name = name
	}
	return claims, options, true
}

// kind maps an error to an error kind of the line protocol.
func kind(err error) string {
	for _, known := range []struct {
		err  error
		word string
	}{
		{oarlock.ErrWaitTimeout, "wait-timeout"},
		{oarlock.ErrHeld, "held"},
		{context.Canceled, "ended"},
		{oarlock.ErrUnreachable, "unreachable"},
		{oarlock.ErrUnknown, "unknown"},
	} {
		if errors.Is(err, known.err) {
			return known.word
		}
	}
	var refused *oarlock.Refused
	if errors.As(err, &refused) {
		return refused.Type
	}
	return "settings"
}
