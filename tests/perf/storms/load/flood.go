package main

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"sync"
	"time"
)

// pipelineDepth is the number of requests that a connection sends before it reads the responses.
const pipelineDepth = 1000

const upgradeRequest = "GET /v1/calls HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n\r\n"

// floodKind describes the requests of a flood.
type floodKind struct {
	isMultiplexed bool
	// request returns a request. No two requests of a flood have the same id.
	request func(id int) string
	// readOutcome reads a response, and returns the name under which it is counted.
	readOutcome func(*bufio.Reader) (string, error)
}

var floodKinds = map[string]floodKind{
	"redis":               {request: redisSet, readOutcome: readRedis},
	"redis-local":         {request: func(int) string { return "PING\r\n" }, readOutcome: readRedis},
	"http-invalid":        {request: invalid("/v1/locks/a"), readOutcome: readHTTP},
	"hyper-invalid":       {request: invalid("/v1/sessions"), readOutcome: readHTTP},
	"multiplexed":         {isMultiplexed: true, request: acquire, readOutcome: readHTTP},
	"multiplexed-invalid": {isMultiplexed: true, request: invalid("/v1/locks/a"), readOutcome: readHTTP},
}

// flood sends pipelines for the given time, and counts the responses that arrive within it.
func flood(kindName, address string, connections int, duration time.Duration, result *counts) {
	kind, exists := floodKinds[kindName]
	if !exists {
		check(fmt.Errorf("unknown flood %q", kindName))
	}

	var sockets []net.Conn
	for len(sockets) < connections {
		socket, err := net.Dial("tcp", address)
		check(err)
		sockets = append(sockets, socket)
	}

	deadline := time.Now().Add(duration)
	var senders sync.WaitGroup
	for index, socket := range sockets {
		senders.Add(1)
		go func(index int, socket net.Conn) {
			defer senders.Done()
			defer socket.Close()
			check(socket.SetDeadline(deadline))

			// Only the deadline should end a connection.
			if err := kind.send(socket, index<<24, result); time.Now().Before(deadline) {
				result.add(fmt.Sprintf("broken (%T)", err), 1)
			}
		}(index, socket)
	}
	senders.Wait()
}

// send sends one pipeline after the other until the connection fails.
func (kind floodKind) send(socket net.Conn, firstID int, result *counts) error {
	reader := bufio.NewReader(socket)
	if kind.isMultiplexed {
		if _, err := io.WriteString(socket, upgradeRequest); err != nil {
			return err
		}
		if _, err := readHTTP(reader); err != nil {
			return err
		}
	}

	for id := firstID; ; id += pipelineDepth {
		var pipeline bytes.Buffer
		for offset := 0; offset < pipelineDepth; offset++ {
			pipeline.WriteString(kind.request(id + offset))
		}
		// The node may stop reading until its responses are read. A failed write also fails the reads.
		go pipeline.WriteTo(socket)

		for offset := 0; offset < pipelineDepth; offset++ {
			outcome, err := kind.readOutcome(reader)
			if err != nil {
				return err
			}
			result.add(outcome, 1)
		}
	}
}

func redisSet(id int) string {
	return fmt.Sprintf("SET %d x NX PX 5000\r\n", id)
}

func acquire(id int) string {
	body := fmt.Sprintf(`{"owner":"flood","ttl_ms":5000,"request_id":"8a4f31b4-5a5c-4a3a-9d50-%012x"}`, id)
	return post(fmt.Sprint("/v1/locks/flood/", id), body)
}

func invalid(path string) func(int) string {
	request := post(path, "no JSON")
	return func(int) string { return request }
}

func post(path, body string) string {
	return fmt.Sprintf("POST %s HTTP/1.1\r\nhost: x\r\ncontent-length: %d\r\n\r\n%s", path, len(body), body)
}

// readRedis returns the first word of a reply.
func readRedis(reader *bufio.Reader) (string, error) {
	line, err := reader.ReadString('\n')
	word, _, _ := strings.Cut(strings.TrimSpace(line), " ")
	return word, err
}

// readHTTP returns the status of a response.
func readHTTP(reader *bufio.Reader) (string, error) {
	status, bodyLength := "", 0
	for {
		line, err := reader.ReadString('\n')
		if err != nil {
			return "", err
		}

		words := strings.Fields(line)
		switch {
		case len(words) == 0:
			_, err = reader.Discard(bodyLength)
			return status, err
		case words[0] == "HTTP/1.1":
			status = words[1]
		case words[0] == "content-length:":
			if bodyLength, err = strconv.Atoi(words[1]); err != nil {
				return "", err
			}
		}
	}
}
