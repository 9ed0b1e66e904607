//go:build !redis && !etcd

package main

import (
	"context"
	"time"

	"oarlock"
)

// connect returns a function that creates the worker for a lock. All workers share one client.
func connect(job job) func(name string) pair {
	client, err := oarlock.New(oarlock.Options{Endpoints: []string{job.Address}})
	check(err)
	ttl, hold := time.Duration(job.TTLS)*time.Second, time.Duration(job.HoldS)*time.Second
	work := func(*oarlock.Lock) error {
		time.Sleep(hold)
		return nil
	}
	return func(name string) pair {
		return func() error {
			return client.Do(context.Background(), name, work, oarlock.TTL(ttl), oarlock.Wait(wait))
		}
	}
}
