package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"oarlock"
)

// hold is the lock of one label, from the `lock` command until it is released or lost.
type hold struct {
	label  string
	claims []oarlock.Claim
	// Cancelling ctx ends the wait for the lock.
	ctx    context.Context
	cancel context.CancelFunc
	// taken is closed when the acquire has succeeded or failed.
	taken chan struct{}
	lock  *oarlock.Lock
}

func (h *hold) take(d *driver, options []oarlock.LockOption) {
	lock, err := (*oarlock.Lock)(nil), d.clientErr
	if err == nil && len(h.claims) > 1 {
		lock, err = d.client.Locks(h.ctx, h.claims, options...)
	} else if err == nil {
		lock, err = d.client.Lock(h.ctx, h.claims[0].Name, append(options, ofClaim(h.claims[0]))...)
	}
	at := now()
	if err != nil {
		emit(h.label, "refused", kind(err), at, oneLine(err))
		close(h.taken)
		return
	}
	tokens := make([]string, len(h.claims))
	for i, claim := range h.claims {
		tokens[i] = strconv.FormatUint(lock.Tokens()[claim.Name], 10)
	}
	emit(h.label, "held", strings.Join(tokens, ","), at)
	h.lock = lock
	close(h.taken)
	d.start(func() {
		<-lock.Context().Done()
		at := now()
		if err := lock.Err(); errors.Is(err, oarlock.ErrLost) {
			emit(h.label, "lost", at, oneLine(err))
		}
	})
}

// release releases the lock, or cancels the wait for it.
func (h *hold) release() {
	select {
	case <-h.taken:
	default:
		h.cancel()
		<-h.taken
	}
	if h.lock == nil {
		return
	}
	at, word := now(), "released"
	if errors.Is(h.lock.Release(context.Background()), oarlock.ErrLost) {
		word = "gone"
	}
	emit(h.label, word, at)
}

// ofClaim converts a claim to the equivalent option for a single lock.
func ofClaim(claim oarlock.Claim) oarlock.LockOption {
	switch {
	case claim.Shared:
		return oarlock.Shared()
	case claim.Limit > 0 || claim.Permits > 0:
		return oarlock.Permits(claim.Permits, claim.Limit)
	}
	return oarlock.LockDelay(0)
}

// oneLine returns the message of an error without line breaks.
func oneLine(err error) string { return strings.Join(strings.Fields(err.Error()), " ") }

func seconds(number float64) time.Duration { return time.Duration(number * float64(time.Second)) }

// now returns the milliseconds since boot, including suspended time.
func now() int64 {
	const clockBoottime = 7
	var time syscall.Timespec
	_, _, failed := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&time)), 0)
	if failed != 0 {
		panic(failed)
	}
	return time.Nano() / 1_000_000
}

var writing sync.Mutex

// emit writes an event.
func emit(words ...any) {
	writing.Lock()
	defer writing.Unlock()
	fmt.Fprintln(os.Stdout, words...)
}
