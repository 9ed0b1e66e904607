package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"sync"
	"sync/atomic"
	"time"

	"oarlock"
)

// fleet is a group of holders. Each has its own client, and stands for one process.
type fleet struct {
	lost atomic.Int64
}

func newClient() *oarlock.Client {
	client, err := oarlock.New(oarlock.Options{ErrorLog: log.New(io.Discard, "", 0)})
	check(err)
	return client
}

// hold acquires the locks one after the other, so that their setup is no storm.
func (f *fleet) hold(count int) {
	for index := 0; index < count; index++ {
		lock, err := newClient().Lock(context.Background(), fmt.Sprint("held/", index))
		check(err)
		go func() {
			<-lock.Context().Done()
			f.lost.Add(1)
		}()
	}
}

// runJobs starts the jobs evenly over the given time, and waits until all have ended.
func runJobs(count int, spread time.Duration, result *counts) {
	var jobs sync.WaitGroup
	for index := 0; index < count; index++ {
		jobs.Add(1)
		name := fmt.Sprint("nightly/", index)
		time.AfterFunc(spread*time.Duration(index)/time.Duration(count), func() {
			defer jobs.Done()
			client := newClient()
			defer client.Close()

			if client.Do(context.Background(), name, func(*oarlock.Lock) error { return nil }) != nil {
				result.add("failed", 1)
				return
			}
			result.add("succeeded", 1)
		})
	}
	jobs.Wait()
}
