// Stands in for the user's work in Go examples. README.md in the parent directory describes it.
package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

const (
	stepDuration        = 200 * time.Millisecond
	transactionsPerStep = 4
)

var entryCount atomic.Int64

func appendLine(path string, words ...any) {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o666)
	if err != nil {
		panic(err)
	}
	defer file.Close()
	fmt.Fprintln(file, words...)
}

func record(event string, token uint64) {
	appendLine(os.Getenv("TRIAL_JOURNAL"), os.Getenv("TRIAL_COPY"), event, token)
}

// work does all of the work in one call.
func work(ctx context.Context, token uint64) error {
	return workWith(ctx, token, func(uint64) error { return nil })
}

// workWith is like work, and accesses the protected resource in each step.
func workWith(ctx context.Context, token uint64, write func(token uint64) error) error {
	for {
		record("step", token)
		if err := write(token); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(stepDuration):
		}
		order, err := os.ReadFile(os.Getenv("TRIAL_ORDER"))
		switch {
		case err != nil:
			return err
		case strings.Contains(string(order), "finish"):
			record("done", token)
			return nil
		case strings.Contains(string(order), "fail"):
			record("failed", token)
			return errors.New("the work failed")
		}
	}
}

// putLedger writes to the fenced HTTP service at $TRIAL_LEDGER.
func putLedger(token uint64) error {
	request, err := http.NewRequest(http.MethodPut, os.Getenv("TRIAL_LEDGER"), nil)
	if err != nil {
		return err
	}
	request.Header.Set("Oarlock-Token", fmt.Sprint(token))
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}

// postEntries calls an example's postEntry concurrently, as the requests of a service would.
// rows/_libraries.py describes the amounts.
func postEntries(token uint64, postEntry func(amount int64) error) error {
	return concurrently(transactionsPerStep, func() error {
		amount := int64(token)*1_000_000 + entryCount.Add(1)
		if err := postEntry(amount); err != nil {
			return err
		}
		appendLine("acknowledged", amount)
		return nil
	})
}

// concurrently makes several calls at once, and returns one of their errors.
func concurrently(count int, call func() error) error {
	results := make(chan error)
	for i := 0; i < count; i++ {
		go func() { results <- call() }()
	}
	var failure error
	for i := 0; i < count; i++ {
		if err := <-results; err != nil {
			failure = err
		}
	}
	return failure
}
