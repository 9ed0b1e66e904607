# Perl's client Redis: a lock, a transaction and a list.

use strict;
use warnings;
use Redis;
use Test::More;

my ($server) = split /,/, $ENV{OARLOCK_REDIS};
my $redis = Redis->new(server => $server);
my $name  = join '', map { sprintf '%x', rand 16 } 1 .. 32;

is $redis->set($name, 'me', 'NX', 'EX', 60), 'OK', 'a free lock is granted';
is $redis->set($name, 'other', 'NX', 'EX', 60), undef, 'a held lock is rejected';
$redis->watch($name);
is $redis->get($name), 'me', 'its value is the owner';
$redis->multi;
$redis->del($name);
$redis->lpush("$name:freed", 1);
is_deeply [$redis->exec], [1, 1], 'the owner frees it in a transaction';
is_deeply [$redis->blpop("$name:freed", 10)], ["$name:freed", 1], 'a waiter hears of it';
done_testing;
