<?php
// Symfony Lock, exclusive and shared, over phpredis and over Predis.

declare(strict_types=1);

use Symfony\Component\Lock\Key;
use Symfony\Component\Lock\Lock;
use Symfony\Component\Lock\Store\RedisStore;

require_once 'Symfony/Component/Lock/autoload.php';
require_once 'Predis/Autoloader.php';

Predis\Autoloader::register();
[$host, $port] = explode(':', explode(',', getenv('OARLOCK_REDIS'))[0]);

function expect(string $what, bool $holds): void
{
    if (!$holds) {
        fwrite(STDERR, "Symfony Lock: $what: not so\n");
        exit(1);
    }
}

$phpredis = new Redis();
$phpredis->connect($host, (int) $port);
foreach (['phpredis' => $phpredis, 'Predis' => new Predis\Client("tcp://$host:$port")] as $client => $redis) {
    $name = bin2hex(random_bytes(16));
    $lock = fn () => new Lock(new Key($name), new RedisStore($redis), 60);
    [$first, $second, $third] = [$lock(), $lock(), $lock()];
    expect("$client: a free lock is granted", $first->acquire());
    expect("$client: a held lock is rejected", !$second->acquire() && !$second->acquireRead());
    $first->refresh(100);
    expect("$client: a renewed lock is held", $first->isAcquired() && $first->getRemainingLifetime() > 90);
    $first->release();
    expect("$client: readers share", $first->acquireRead() && $second->acquireRead());
    expect("$client: a writer waits for readers", !$third->acquire());
    $first->release();
    $second->release();
    expect("$client: the writer is next", $third->acquire() && !$first->acquireRead());
    $third->release();
    expect("$client: a released lock leaves no key", !$redis->exists($name));
}
echo "Symfony Lock: all as expected\n";
