// redigo: a lock, and its release by the usual script.
package main

import (
    "fmt"
    "os"
    "strings"

    "github.com/gomodule/redigo/redis"
)

var release = redis.NewScript(1, `if redis.call("GET", KEYS[1]) == ARGV[1] then return redis.call("DEL", KEYS[1]) end return 0`)

func expect(what string, holds bool) {
    if !holds {
        fmt.Fprintf(os.Stderr, "redigo: %s: not so\n", what)
        os.Exit(1)
    }
}

func main() {
    name := os.Args[1]
    connection, err := redis.Dial("tcp", strings.Split(os.Getenv("OARLOCK_REDIS"), ",")[0])
    expect("it connects", err == nil)
    taken, err := redis.String(connection.Do("SET", name, "me", "NX", "PX", 60000))
    expect("a free lock is granted", err == nil && taken == "OK")
    _, err = redis.String(connection.Do("SET", name, "other", "NX", "PX", 60000))
    expect("a held lock is rejected", err == redis.ErrNil)
    count, err := redis.Int(release.Do(connection, name, "other"))
    expect("a non-owner cannot release it", err == nil && count == 0)
    connection.Send("MULTI")
    connection.Send("INCR", name+":turns")
    connection.Send("DEL", name+":turns")
    done, err := redis.Ints(connection.Do("EXEC"))
    expect("a transaction is done as a whole", err == nil && len(done) == 2 && done[0] == 1 && done[1] == 1)
    count, err = redis.Int(release.Do(connection, name, "me"))
    expect("its owner releases it", err == nil && count == 1)
    fmt.Println("redigo: all as expected")
}
