/* hiredis: a lock, and its release by the usual script. */

#include <hiredis/hiredis.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static redisContext *connection;

static void expect(const char *what, int holds)
{
    if (!holds) {
        fprintf(stderr, "hiredis: %s: not so (%s)\n", what, connection->errstr);
        exit(1);
    }
}

static long long release(const char *name, const char *owner)
{
    redisReply *reply = redisCommand(connection, "EVAL %s 1 %s %s",
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end", name, owner);
    expect("a script has a reply", reply != NULL && reply->type == REDIS_REPLY_INTEGER);
    return reply->integer;
}

int main(int count, char **arguments)
{
    struct timeval patience = {20, 0};
    redisReply *reply;

    if (count != 4)
        return 64;
    const char *name = arguments[3];
    connection = redisConnectWithTimeout(arguments[1], atoi(arguments[2]), patience);
    expect("it connects", connection != NULL && !connection->err);
    reply = redisCommand(connection, "SET %s me NX PX 60000", name);
    expect("a free lock is granted", reply != NULL && reply->type == REDIS_REPLY_STATUS && !strcmp(reply->str, "OK"));
    reply = redisCommand(connection, "SET %s other NX PX 60000", name);
    expect("a held lock is rejected", reply != NULL && reply->type == REDIS_REPLY_NIL);
    expect("a non-owner cannot release it", release(name, "other") == 0);
    expect("its owner releases it", release(name, "me") == 1);
    puts("hiredis: all as expected");
    return 0;
}
