<?php
// Laravel's `Cache::lock` over phpredis.

declare(strict_types=1);

use Illuminate\Cache\RedisStore;
use Illuminate\Cache\Repository;
use Illuminate\Contracts\Cache\LockTimeoutException;
use Illuminate\Redis\Connections\PhpRedisConnection;
use Illuminate\Redis\Limiters\ConcurrencyLimiter;
use Illuminate\Redis\Limiters\DurationLimiter;
use Illuminate\Redis\RedisManager;
use Illuminate\Support\Facades\Cache;
use Illuminate\Support\Facades\Facade;

require_once 'Illuminate/Cache/autoload.php';

[$host, $port] = explode(':', explode(',', getenv('OARLOCK_REDIS'))[0]);
$manager = new RedisManager(null, 'phpredis', ['default' => ['host' => $host, 'port' => $port]]);
Facade::setFacadeApplication(['cache' => new Repository(new RedisStore($manager, 'laravel'))]);
$redis = $manager->connection();
$name = bin2hex(random_bytes(16));

function expect(string $what, bool $holds): void
{
    if (!$holds) {
        fwrite(STDERR, "Laravel: $what: not so\n");
        exit(1);
    }
}

/** `Redis::funnel` limits concurrent jobs, and `Redis::throttle` limits jobs per interval. */
function use_limits(PhpRedisConnection $redis, string $name): void
{
    $places = array_map(fn () => new ConcurrencyLimiter($redis, "$name:funnel", 100, 60), range(1, 3));
    $inside = 0;
    $places[0]->block(1, function () use ($places, &$inside) {
        $places[1]->block(1, function () use (&$inside) {
            $inside = 2;
        });
    });
    expect('a funnel of 100 lets two in', $inside === 2);
    $taken = 0;
    $throttle = new DurationLimiter($redis, "$name:throttle", 2, 60);
    while ($taken < 5 && $throttle->acquire()) {
        $taken++;
    }
    expect('a throttle lets two in', $taken === 2 && $throttle->tooManyAttempts());
}

$first = Cache::lock($name, 60);
$second = Cache::lock($name, 60);
expect('a free lock is granted', $first->get());
expect('a held lock is rejected', !$second->get());
expect('the value is the owner', $redis->get("laravel:$name") === $first->owner());
expect('the lock expires', $redis->ttl("laravel:$name") > 50);
expect('a non-owner cannot release', !$second->release());
try {
    $second->block(1);
    expect('a blocked call ends without the lock', false);
} catch (LockTimeoutException) {
}
expect('another process releases with the owner', Cache::restoreLock($name, $first->owner())->release());
expect('a released lock is not released again', !$first->release());
expect('a free lock is granted to a blocking call', $second->block(1));
$first->forceRelease();
expect('a forced release frees the lock', $first->get());
expect('the former owner cannot release', !$second->release());
$first->release();

expect('a callback holds the lock', Cache::lock($name, 60)->get(fn () => !$first->get()));
expect('the lock ends with the callback', $redis->exists("laravel:$name") === 0);

$lasting = Cache::lock($name);
expect('a lock without seconds is given once', $lasting->get() && !Cache::lock($name)->get());
expect('it does not expire', $redis->ttl("laravel:$name") === -1);
expect('it is released', $lasting->release());

expect('a short lock is given', Cache::lock($name, 1)->get());
expect('it expires', $first->betweenBlockedAttemptsSleepFor(20)->block(20));
expect('the next holder releases it', $first->release());
use_limits($redis, $name);
echo "Laravel: all as expected\n";
