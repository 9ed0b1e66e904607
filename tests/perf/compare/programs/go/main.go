// Measures the pairs of one Go library, which a build tag selects. `../../libraries.py` describes the
// job and the output.
//
// The peers are built in GOPATH mode, so this file must not use language features after Go 1.21.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const ttl, wait = time.Minute, time.Minute

type job struct {
	Address    string `json:"address"`
	Workers    int    `json:"workers"`
	WarmupMs   int    `json:"warmup_ms"`
	DurationMs int    `json:"duration_ms"`
	Prefix     string `json:"prefix"`
	TTLS       int    `json:"ttl_s"`
	HoldS      int    `json:"hold_s"`
}

// pair acquires and releases the lock of one worker.
type pair func() error

func main() {
	job := job{TTLS: int(ttl.Seconds())}
	check(json.Unmarshal([]byte(os.Args[1]), &job))
	newPair := connect(job)
	workers := make([]pair, job.Workers)
	for number := range workers {
		workers[number] = newPair(fmt.Sprint(job.Prefix, "go/", number))
	}
	run(workers, job.WarmupMs)

	startedAt, cpuBefore := time.Now(), cpuTime()
	pairs := float64(run(workers, job.DurationMs))
	check(json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"per_s":         pairs / time.Since(startedAt).Seconds(),
		"client_cpu_us": float64((cpuTime() - cpuBefore).Microseconds()) / pairs,
	}))
}

// run runs the workers for this long, and returns the number of pairs.
func run(workers []pair, durationMs int) int64 {
	deadline := time.Now().Add(time.Duration(durationMs) * time.Millisecond)
	var pairs atomic.Int64
	var running sync.WaitGroup
	for _, worker := range workers {
		running.Add(1)
		go func(runPair pair) {
			defer running.Done()
			for isFirst := true; isFirst || time.Now().Before(deadline); isFirst = false {
				check(runPair())
				pairs.Add(1)
			}
		}(worker)
	}
	running.Wait()
	return pairs.Load()
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
