// Command load generates the storms of ../main.py. It reads one step per line from its standard input,
// and prints the step's counts as a line of JSON:
//
//	hold COUNT                         starts clients that each keep a lock
//	jobs COUNT SECONDS                 starts clients that each acquire and release a lock
//	flood KIND ADDRESS COUNT SECONDS   sends pipelines on this many connections
//	wait SECONDS                       does nothing
//
// The counts of every step include the locks that the holders have lost so far.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

// counts maps the name of an outcome to how often it has occurred.
type counts struct {
	mutex  sync.Mutex
	byName map[string]int
}

func newCounts() *counts {
	return &counts{byName: map[string]int{}}
}

func (c *counts) add(name string, number int) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.byName[name] += number
}

func main() {
	var holders fleet
	steps := bufio.NewScanner(os.Stdin)
	for steps.Scan() {
		words := strings.Fields(steps.Text())
		result := newCounts()
		switch words[0] {
		case "hold":
			holders.hold(number(words[1]))
		case "jobs":
			runJobs(number(words[1]), seconds(words[2]), result)
		case "flood":
			flood(words[1], words[2], number(words[3]), seconds(words[4]), result)
		case "wait":
			time.Sleep(seconds(words[1]))
		default:
			check(fmt.Errorf("unknown step %q", words[0]))
		}
		result.add("lost", int(holders.lost.Load()))
		check(json.NewEncoder(os.Stdout).Encode(result.byName))
	}
}

func number(word string) int {
	value, err := strconv.Atoi(word)
	check(err)
	return value
}

func seconds(word string) time.Duration {
	return time.Duration(number(word)) * time.Second
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "load:", err)
		os.Exit(1)
	}
}
